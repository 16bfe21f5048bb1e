"""Apps with schedules, and a way to move their simulated clock."""

from datetime import UTC, datetime, timedelta

from raytx import App, Schedule
from raytx.wire.log_messages import ScheduleMove
from raytx.wire.records import encode
from simulation.club import Entry, booking, ledger, seats
from simulation.club_cluster import Driven

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
LATER = datetime(2040, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)
HOUR = timedelta(hours=1)


def schedule_of(cron: str = "0 2 * * *", name: str = "nightly", **more) -> Schedule:
    arguments = {"cron": cron, "input": lambda at: Entry(name=at.date().isoformat())} | more
    return Schedule(name, arguments.pop("saga", booking), **arguments)


def app_of(*schedules: Schedule) -> App:
    return App(services=[ledger, seats], flows=[booking], schedules=schedules)


def move(cluster: Driven, **fields) -> None:
    call = cluster.client.call("log", "move_schedule", encode(ScheduleMove("nightly", **fields)))
    cluster.run_as(cluster.client, cluster.client.loop.run, cluster.client.loop.create_task, call)
    cluster.run_for()
