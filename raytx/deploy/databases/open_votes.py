"""Finishes the votes in the services' own databases before a stop, and notes those that remain.

A vote is a prepared transaction, which keeps its rows locked for every program.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec

from raytx.deploy.databases.own_databases import ServiceDatabases
from raytx.deploy.gateway_client import ask
from raytx.deploy.record import POLL_S
from raytx.errors import RaytxError
from raytx.orchestrator.shard.waiting_submits import Freeze
from raytx.patience import Patience, stretched
from raytx.rpc.gateway import ForwardedCall
from raytx.rpc.transport import service_actor, shard_actor
from raytx.storage.place import DeploymentRecord, Place
from raytx.telemetry.event_log import log_event
from raytx.wire.statuses import ActorStatus, DatabaseReport, SentStatus

# How long a stop waits for the votes, and for an actor's answer; see `Patience`.
VOTES_S_MAX: Final = 7.0
ANSWER_S_MAX: Final = 5.0
# A stop or a reload waits this long for Django's `on_commit` callbacks.
CALLBACKS_S_MAX: Final = 20.0
_LAST_ANSWER_S_MAX: Final = 0.5
_CALLBACKS_POLL_S: Final = 0.1
_FREEZE: Final = msgspec.msgpack.encode(Freeze(60_000, None, delays_seals=True))
_NOTE: Final = "votes.json"


class OpenVote(NamedTuple):
    service: str
    database: str
    transaction: str
    age_ms: int

    def describe(self) -> str:
        return (
            f"transaction {self.transaction} has been prepared for {self.age_ms // 1_000:,} s in "
            f"{self.database} (service {self.service}), and keeps its rows locked"
        )


def finish_votes(place: Place, record: DeploymentRecord) -> None:
    """Stop a serving deployment from sealing, wait for its votes, and log those that remain."""
    if not (record.definitions and (databases := record.definitions.databases)):
        return
    freeze = partial(
        call_actors, record, list(map(shard_actor, range(record.shards))), "freeze", _FREEZE
    )
    freeze()
    await_callbacks(record, freeze)
    is_quiet = _stop_sealing(record)
    is_quiet &= _release_unsealed(record, databases)
    reports = live_reports(record)
    call_actors(record, map(service_actor, reports), "save_mark", payload=b"")
    votes = votes_in(reports)
    known = [name for name in reports if is_quiet and not reports[name].problem]
    left = [vote.describe() for vote in votes]
    left += [
        f"{at} may have prepared transactions" for n, at in databases.items() if n not in known
    ]
    for text in left:
        message = f"{text}: start the deployment again, or run `raytx settle`"
        log_event("votes_left", level="ERROR", message=message)
    note_votes(place, {name: [v.transaction for v in votes if v.service == name] for name in known})


def left_by_exit(
    services: Collection[str], statuses: Callable[[float], list[SentStatus]]
) -> list[str]:
    """Describe the votes and callbacks that an exit would leave. No database is asked."""
    if not services:
        return []
    reports = database_reports(msgspec.convert(statuses(_LAST_ANSWER_S_MAX), list[ActorStatus]))
    left = []
    for service in services:
        report = reports.get(service)
        if report is not None and report.callbacks:
            left.append(f"orders whose on_commit callbacks {service} loses: {report.callbacks}")
        if report is not None and report.prepared:
            left.append(f"prepared transactions that {service} leaves: {report.prepared}")
        elif report is None or report.problem or report.open:
            left.append(f"{service} may leave prepared transactions")
    remedy = "to free any locked rows, start the deployment again, or run `raytx settle`"
    return [*left, remedy]


def await_callbacks(record: DeploymentRecord, keep_frozen: Callable[[], object]) -> None:
    """Let the callbacks of the committed flows finish, while the shards seal nothing new."""
    actors = list(map(service_actor, record.definitions.databases if record.definitions else ()))
    until_s = time.monotonic() + stretched(CALLBACKS_S_MAX)
    while actors and any(call_actors(record, actors, "has_callbacks", payload=b"")):
        if time.monotonic() >= until_s:
            message = f"on_commit callbacks are abandoned after {CALLBACKS_S_MAX:g} s"
            log_event("database_warning", level="WARNING", message=message)
            return
        keep_frozen()
        time.sleep(_CALLBACKS_POLL_S)


def live_reports(record: DeploymentRecord) -> dict[str, DatabaseReport]:
    limit_s = stretched(ANSWER_S_MAX)
    (answer,) = ask(record.gateway, [("statuses", int(limit_s * 1_000))], 2 * limit_s)
    return database_reports(
        msgspec.msgpack.decode(answer, type=list[ActorStatus]) if answer else ()
    )


def database_reports(statuses: Iterable[ActorStatus]) -> dict[str, DatabaseReport]:
    """Return what each serving `DatabaseService` says about its database."""
    return {status.role: status.database for status in statuses if status.database}


def votes_in(reports: Mapping[str, DatabaseReport]) -> list[OpenVote]:
    return [
        OpenVote(service, report.name, vote.transaction, vote.age_ms)
        for service, report in reports.items()
        for vote in report.votes
    ]


def open_votes(databases: ServiceDatabases) -> dict[str, list[OpenVote]]:
    """Return each service's votes, the oldest first."""
    found = databases.ask(lambda database: (database.name, database.votes()))
    return {
        service: [OpenVote(service, address, vote.transaction, votes[vote]) for vote in votes]
        for service, (address, votes) in found.items()
    }


def note_votes(place: Place, transactions: Mapping[str, list[str]]) -> None:
    """Record which votes the last run has left, for the services at which that is certain."""
    with suppress(RaytxError):
        if record := place.record():
            place.write_note(_NOTE, {"run": record.run, "services": transactions})


def noted_votes(place: Place) -> dict[str, list[str]]:
    note = place.read_note(_NOTE)
    record = place.record()
    return note["services"] if note and record and note["run"] == record.run else {}


def _stop_sealing(record: DeploymentRecord) -> bool:
    patience = Patience(VOTES_S_MAX)
    while True:
        # A shard waits for its votes for most of a second before it answers.
        answers = call_actors(record, map(shard_actor, range(record.shards)), "freeze", _FREEZE)
        is_quiet = None not in answers and not any(answers)
        if is_quiet or patience.is_over():
            return is_quiet
        time.sleep(POLL_S)


def _release_unsealed(record: DeploymentRecord, services: Iterable[str]) -> bool:
    """Free the rows of the flows that have called a web service, and wait for running requests."""
    patience = Patience(VOTES_S_MAX)
    actors = list(map(service_actor, services))
    while any(call_actors(record, actors, "release_unsealed", payload=b"")):
        if patience.is_over():
            return False
        time.sleep(POLL_S)
    return True


def call_actors(
    record: DeploymentRecord,
    actors: Iterable[str],
    method: str,
    payload: bytes | int,
    limit_s: float = 0,
) -> list[bytes | None]:
    """Call actors through the gateway. The answer is None for those that do not reply in time."""
    calls = (msgspec.msgpack.encode(ForwardedCall(actor, method, payload)) for actor in actors)
    return ask(
        record.gateway, [("call", call) for call in calls], limit_s or stretched(ANSWER_S_MAX)
    )
