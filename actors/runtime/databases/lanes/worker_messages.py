"""The messages between a `DatabaseService` and its workers. None of them is ever stored."""

from typing import Any, Final, NamedTuple

import msgspec

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId, Failure, FailureCause
from raytx.actors.runtime.databases.protocol.room import LaneUse
from raytx.errors import ErrorCode
from raytx.wire.messages import Wire

PING_S: Final = 1.0
# A service gives up on a worker's transactions if a ping has no answer after this time.
SILENT_S: Final = 5.0
# A worker's answers to an unknown generation or ticket, and to a job that is still running.
REFUSED = b""
PENDING = b"?"


class Generation(NamedTuple):
    """Names one attempt of one of the service's processes to use a worker."""

    epoch: int
    attempt: int
    # A failover of the deployment's database may give two processes the same epoch.
    process: str


class Ping(Wire, frozen=True, tag=True):
    """Begins or prolongs a generation. The answer is a `WorkerReport`.

    Attributes:
        store: the `service_identity`.
        share: how many connections the worker may keep while they are idle.
        shortages: rises whenever the service's own process has found no room for a connection.
        restarts: how often the service has seen the worker's process change.
        is_pooled: see `Allowance`.
        faults: in a rehearsal, the service's present `FaultSettings`, packed.
    """

    generation: Generation
    store: str
    share: int
    shortages: int
    restarts: int
    is_pooled: bool = False
    faults: bytes = b""


class Assignment(Wire, frozen=True, tag=True):
    """A job of the transaction with this ticket. Without a job, it asks again for the result.

    `lane` is the service's own lane, and `number` rises with every job.
    """

    generation: Generation
    lane: int
    ticket: int
    number: int
    job: jobs.TransactionJob | None
    deferrables: tuple[bool, ...]


class WorkerReport(Wire, frozen=True):
    """`problem` says why the worker cannot reach the database. See also `Database.report`."""

    process: str = ""
    problem: str = ""
    warnings: list[str] = []  # noqa: RUF012 - msgspec copies it
    callbacks: int = 0
    committed: list[ExecutionId] = []  # noqa: RUF012 - msgspec copies it
    use: LaneUse = LaneUse()


MESSAGES: Final = msgspec.msgpack.Decoder(Ping | Assignment)
REPORTS: Final = msgspec.msgpack.Decoder(WorkerReport)
_NO_RESULT: Final = msgspec.msgpack.Decoder(tuple[Failure | None, None])
_RESULTS: Final[dict[type, msgspec.msgpack.Decoder[Any]]] = {
    jobs.Begin: msgspec.msgpack.Decoder(tuple[Failure | None, jobs.BeginResult | None]),
    jobs.Run: msgspec.msgpack.Decoder(tuple[Failure | None, jobs.Answer | None]),
    jobs.Suspend: msgspec.msgpack.Decoder(tuple[Failure | None, bytes | None]),
    jobs.Seal: msgspec.msgpack.Decoder(tuple[Failure | None, bool | None]),
    jobs.Finish: msgspec.msgpack.Decoder(tuple[Failure | None, jobs.Finished | None]),
}


def encode_result(result: object) -> bytes:
    return msgspec.msgpack.encode((result, None) if isinstance(result, Failure) else (None, result))


def decode_result(job: jobs.TransactionJob, answer: bytes) -> object:
    failure, result = _RESULTS.get(type(job), _NO_RESULT).decode(answer)
    return failure or result


def lost(message: str) -> Failure:
    return Failure(FailureCause.LOST, ErrorCode.UNAVAILABLE, message)


def why_unreachable(result: object) -> str:
    """Return the message of a job that could not connect, or ""."""
    if isinstance(result, Failure) and result.cause is FailureCause.UNREACHABLE:
        return result.message
    return ""
