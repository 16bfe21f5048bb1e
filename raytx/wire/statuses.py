"""What an actor reports about itself, as msgpack maps. Times named `_ms` are Unix ms or durations.

A status travels as a plain dictionary, which has only the fields of the actor's role and release.
`raytx status --json` and `Deployment.statuses` show it in that form. Code reads it as an
`ActorStatus`, which has defaults for missing fields and leaves out unknown ones. So a new field
needs a default, and no field may change its type.
"""

from collections.abc import Callable, Iterable
from typing import Any, cast

import msgspec

from raytx.wire.log_messages import ScheduleState, Undone
from raytx.wire.messages import Wire
from raytx.wire.timed_faults import FaultReport

SentStatus = dict[str, Any]
# The most steps that a shard lists as failing, and as blocked for one reason.
FAILING_LISTED_MAX = 256
BLOCKED_LISTED_MAX = 200


class BreakerReport(msgspec.Struct, frozen=True):
    """The state of a circuit breaker. The last four fields are empty while it is closed."""

    state: str
    # When it last opened or closed, or 0 if it never did.
    since_ms: int = 0
    cause: str = ""
    last_error: str = ""
    retry_after_ms: int = 0
    # The outage's first failure, or 0 from a release up to 0.13.0.
    failing_since_ms: int = 0

    @property
    def down_since_ms(self) -> int:
        return self.failing_since_ms or self.since_ms


class LockWaitReport(msgspec.Struct, frozen=True, kw_only=True):
    """A step that waits for a lock. Only shards name its flow and its service."""

    transaction: str
    saga: str = ""
    step: str
    service: str = ""
    # None if the step has voted, but its vote rests on the undecided transaction `holder`.
    key: str | None
    holder: str
    since_ms: int
    stands_aside: bool = False


class OwnLockWait(LockWaitReport, frozen=True, omit_defaults=True):
    """A service's report, which is sent without the fields that only shards know."""


class FailingStep(msgspec.Struct, frozen=True):
    """A step, with the error of its latest attempt."""

    transaction: str
    step: str
    service: str
    attempts: int
    code: str
    message: str
    is_decided: bool = True
    is_locking: bool = False


class BlockedStep(Wire, frozen=True, order=True):
    transaction: str
    step: str
    attempts: int
    message: str


class BlockedWork(msgspec.Struct, frozen=True):
    """The transactions that wait for one service with one code, which is empty without an error."""

    service: str
    code: str
    transactions: int
    oldest: list[BlockedStep]


class RecentDecision(Wire, frozen=True, order=True):
    at_ms: int
    # Empty for a commit.
    code: str
    transaction: str


class RefusedSubmits(Wire, frozen=True):
    """How many requests a shard has refused with one code, and the latest of these refusals."""

    count: int
    at_ms: int
    message: str


class RunningSchedule(msgspec.Struct, frozen=True):
    """What shard 0 knows about a schedule; see `ScheduleReport`."""

    name: str
    saga: str = ""
    next_ms: int = 0
    code: str = ""
    message: str = ""
    behind: str = ""
    kept_open_by: str = ""
    kept_open_by_key: str = ""


class LoggedSchedule(ScheduleState, frozen=True, array_like=False):
    """The log stores this as an array, but a status has the fields' names."""


class UndoneReport(Undone, frozen=True, array_like=False):
    """The log stores this as an array, but a status has the fields' names."""


class CarriedLock(msgspec.Struct, frozen=True):
    """A lock row that a service has only in memory."""

    transaction: str
    step: str
    operation: str
    state: str
    code: str
    prepared_ms: int
    # The key and mode of the first few locks.
    locks: list[tuple[str | None, str]]
    lock_count: int


class HoldReport(msgspec.Struct, frozen=True):
    """The hold that has recently refused the most steps."""

    steps: int
    within_ms: int
    key: str
    holder: str


class RateReport(msgspec.Struct, frozen=True):
    """A provider's rate limit, and the calls that wait for it."""

    # The declared rate (0 for none), and the time that is left of a pause.
    calls_per_s: int | float = 0
    paused_ms: int = 0
    waiting: int = 0
    waited_ms: int = 0


class NoRateLimit(RateReport, frozen=True, omit_defaults=True):
    """The report of a service whose calls nothing limits, which is sent as an empty map."""


class VoteReport(msgspec.Struct, frozen=True, kw_only=True):
    transaction: str
    execution: int = 0
    age_ms: int


class DatabaseReport(msgspec.Struct, frozen=True):
    """What a `DatabaseService` says about its own database."""

    name: str = ""
    # The numbers of transactions, and the oldest prepared ones.
    open: int = 0
    waiting: int = 0
    prepared: int = 0
    votes: list[VoteReport] = []
    problem: str = ""
    has_lost: bool = False
    mark: int = 0
    # The flows whose rows other programs are waiting for.
    blocking: list[str] = []
    warnings: list[str] = []
    # The votes whose `on_commit` callbacks have not finished.
    callbacks: int = 0
    # How a lack of connections holds flows back, and why new logins fail for another reason.
    shortage: str = ""
    refusal: str = ""
    # Whether no flow can get a connection, or the database has yet to say whether one can.
    is_starved: bool = False


class CpuReading(msgspec.Struct, frozen=True):
    at_s: float
    used_s: float
    # The mean idle time of the machine's cores.
    idle_s: float


class ActorRefusal(msgspec.Struct, frozen=True):
    """The error for which an actor refuses to serve."""

    code: str = ""
    message: str = ""
    field: str = ""


class ActorStatus(msgspec.Struct, frozen=True, kw_only=True):
    # "log", "orchestrator" for a shard, or the name of a service or worker.
    role: str = ""
    name: str = ""
    # "standby", "recovering", "serving", "refused", "failed" or "unreachable".
    state: str = ""
    # Why the actor is not serving. A shard has its numbers `open` and `draining_ms` here.
    detail: str | dict[str, int] = ""
    # These are None if the actor does not answer. `figures` is described in `telemetry.metrics`.
    pid: int | None = None
    node: str | None = None
    epoch: int | None = None
    restarts: int | None = None
    serving_ms: int | None = None
    figures: dict[str, Any] | None = None
    cpu: CpuReading | None = None
    refusal: ActorRefusal = ActorRefusal()
    # In a rehearsal, the timed faults of all actors that are on.
    timed_faults: list[FaultReport] = []

    # What the store of the log or of a service is waiting for; None for an actor without a store.
    waiting_for: str | None = None

    # From shards and services: the breakers by service, and the longest waits for locks.
    breakers: dict[str, BreakerReport] = {}
    lock_waits: list[LockWaitReport] = []

    # From shards, by flow: why it is refused, and its latest decisions.
    overloaded: dict[str, str] = {}
    recent_decisions: dict[str, list[RecentDecision]] = {}
    # The flows of which no further sleeper can wake.
    crowded: list[str] = []
    # Whether a loss of commits keeps new orders from the providers.
    holds_sales: bool = False
    # By error code.
    refusals: dict[str, RefusedSubmits] = {}
    failing: list[FailingStep] = []
    # None from any other actor, and from a release up to 0.13.0.
    blocked: list[BlockedWork] | None = None
    # The rule that has paused or parked a transaction, by transaction.
    stopped_by: dict[str, str] = {}
    # The flows that wait for each service with `commits_last`.
    awaited_deciders: dict[str, list[str]] = {}
    # How many transactions are still undecided well after the deadline that the shard has set.
    overdue: int | None = None
    schedules: list[RunningSchedule] = []

    # From the log.
    schedule_states: list[LoggedSchedule] = []
    undone: list[UndoneReport] = []

    # From services. During a state migration, `detail` has its progress.
    is_migrating: bool = False
    carried_locks: list[CarriedLock] = []
    held_refusals: HoldReport | None = None
    rate_limit: RateReport = RateReport()
    external_calls: int = 0
    # Whether those calls have lately had to wait for the threads of `asyncio.to_thread`.
    queues_for_threads: bool = False
    # The number of calls whose threads hang, by handler and line.
    hung_calls: dict[str, int] = {}
    warnings: list[str] = []
    database: DatabaseReport | None = None
    # In a rehearsal, the simulated faults that are on.
    faults: dict[str, int | float] = {}


def read_status(sent: SentStatus) -> ActorStatus:
    return msgspec.convert(sent, ActorStatus)


def read_statuses(sent: Iterable[SentStatus]) -> list[ActorStatus]:
    return [read_status(one) for one in sent]


def _with_keywords_of[**P](_kind: Callable[P, object]) -> Callable[P, SentStatus]:
    return cast("Callable[P, SentStatus]", dict)


# Builds the dictionary to send. mypy checks its keywords against the fields of `ActorStatus`.
status_fields = _with_keywords_of(ActorStatus)
