"""A simulated deployment that a test drives step by step."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import datetime, timedelta

import msgspec

from raytx.testing.simulation.schedule import settle
from raytx.testing.simulation.simulator import run_opening
from raytx.testing.simulation.sweeps.scripted_cluster import EVERY_ROLE, ScriptedCluster
from raytx.wire.messages import ActKind
from raytx.wire.records import Act, Begun, StoredTransaction
from raytx.wire.statuses import ActorStatus


def in_ms(when: datetime | timedelta) -> int:
    return round((when.timestamp() if isinstance(when, datetime) else when.total_seconds()) * 1_000)


class Driven(ScriptedCluster):
    def submit(self, saga: str, data, key: str) -> None:
        payload = self.app.flow_named(saga).encode_input(data)
        self.run_as(self.client, self.client.submit, saga, key, payload, 0)

    def cancel(self, key: str) -> None:
        self.run_as(self.client, self.client.cancel, key)
        self.run_for(500)

    def retry(self, key: str) -> None:
        transaction = self.stored(key).begun.transaction
        self.run_as(self.client, self.client.act, ActKind.RETRY, transaction, "", "operator", "")
        self.run_for(500)

    def pause(self, saga: str, kind: ActKind = ActKind.PAUSE) -> None:
        act = Act(
            transaction="", kind=kind, who="operator", reason="", at_ms=self.wall_ms, flow=saga
        )
        self.run_as(self.client, self.client.pause, act)
        self.run_for(100)

    def run_for(self, duration_ms: int = 2_500) -> None:
        self.run_until(self.now_ms + duration_ms)

    def jump(self, by: timedelta) -> None:
        """Set the clock forward or back, and run for a moment."""
        self.jumped_ms += in_ms(by)
        self.run_for()

    def restart(self, after: timedelta = timedelta()) -> None:
        """Crash every process, and let time pass before the processes start again."""
        self.kill(EVERY_ROLE, power=True)
        self.run_for(1)
        self.jump(after)

    def stored(self, key: str) -> StoredTransaction | None:
        return self.log.contents.by_key(key)

    def begun(self, saga: str) -> list[Begun]:
        """Return every transaction that a saga has ever had, including purged ones."""
        records = (one.record for one in self.stores.read_records())
        return [one for one in records if isinstance(one, Begun) and one.flow == saga]

    def check(self) -> None:
        settle(self)


def status_of(cluster: Driven, role: str = "log") -> ActorStatus:
    loop = cluster.client.loop
    tasks = []
    status = cluster.roles[role].actor.status()
    cluster.run_as(cluster.client, loop.run, lambda: tasks.append(loop.create_task(status)))
    cluster.run_for(10)
    return msgspec.msgpack.decode(tasks[0].result(), type=ActorStatus)


@contextmanager
def driven(app, now=None, until=None, *, on_disk=False, **options) -> Iterator[Driven]:
    """Start a deployment. Its schedules run only if `until` is given."""
    cluster = Driven(run_opening(app, on_disk=on_disk), [], [], {}, options.pop("shards", 2))
    cluster.options = replace(cluster.options, **options)
    if now is not None:
        cluster.jumped_ms = in_ms(now) - cluster.wall_ms
    if until is not None:
        cluster.horizon.end_at(app, in_ms(until))
    with closing(cluster.stores):
        try:
            cluster.boot()
            yield cluster
        finally:
            cluster.stop()
