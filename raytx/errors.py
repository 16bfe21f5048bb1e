"""Every error that raytx raises; `docs/reference/errors.md` is generated from the catalogue."""

from enum import StrEnum
from functools import cached_property
from typing import Any, Final, NamedTuple


class RaytxError(Exception):
    """The base class of all errors that callers may encounter.

    Attributes:
        code: a stable identifier for programs.
        message: a human-readable text that names the invalid field and says what to do.
        field: the argument or the member of the input that is at fault, such as `lines.0.price`.
            It is empty if no single field is to blame.
        is_missing: whether the request asked for something that does not exist, such as a
            transaction, a flow or a query.
    """

    field: str = ""
    is_missing: bool = False

    def __init__(
        self, code: str, message: str, *, field: str = "", is_missing: bool = False
    ) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message
        # Assign only what is known, because a subclass may have set these attributes itself.
        entry = entry_of(code)
        if field := field or (entry.field if entry else ""):
            self.field = field
        if is_missing or (entry and entry.is_missing):
            self.is_missing = True

    # Unlike a plain property, this lets a subclass assign an attribute of the same name.
    @cached_property
    def should_repeat(self) -> bool:
        """Whether to send the same request again, with the same key.

        That is safe, and the only way to get its result. If this is false, a repeat would fail in
        the same way.
        """
        is_passing = self.code in (ErrorCode.DISK_FULL, ErrorCode.UNAVAILABLE)
        return is_passing or isinstance(self, RefusedForNowError | IndefiniteError)

    # The inherited `__reduce__` would call the class with the text as its only argument.
    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.code, self.message), self.__dict__


class DefiniteError(RaytxError):
    """The request had no effect: raytx has not stored it, and has reserved nothing for it.

    This does not always mean that the transaction has aborted. E_TOO_LATE, E_VIOLATION and
    E_BUILDER_FAILED can also occur for a committed one, so read the outcome to be sure.
    """


class IndefiniteError(RaytxError):
    """The request may have taken effect: ask again with the same key or id."""


class RefusedForNowError(DefiniteError):
    """Nothing was started: try again with the same key after `retry_after_ms`."""

    def __init__(self, code: str, message: str, retry_after_ms: int) -> None:
        super().__init__(code, message)
        self.retry_after_ms = retry_after_ms

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.code, self.message, self.retry_after_ms), self.__dict__


class OverloadedError(RefusedForNowError):
    """The deployment is at capacity: try again with the same key after `retry_after_ms`."""

    def __init__(self, message: str, retry_after_ms: int) -> None:
        super().__init__(ErrorCode.OVERLOADED, message, retry_after_ms)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.message, self.retry_after_ms), self.__dict__


# A validator that raises one of these has not judged the input.
PASSING_ERRORS: Final = (
    ConnectionError,
    TimeoutError,
    MemoryError,
    IndefiniteError,
    RefusedForNowError,
)


class MissingResultsError(RaytxError, KeyError):
    """The result does not exist: the transaction aborted, or its results have been purged.

    This error is not a `DefiniteError`, because the transaction may well have committed.
    """

    def __init__(self, message: object = "", *args: object) -> None:
        super().__init__(ErrorCode.RESULTS_MISSING, str(message))
        self.args = (message, *args)

    def __str__(self) -> str:
        return self.message

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self.args, self.__dict__


class WrongTypeError(DefiniteError, TypeError):
    """An argument has the wrong type."""


class WrongValueError(DefiniteError, ValueError):
    """An argument is out of range."""


class InvariantViolation(BaseException):
    """A state that the protocol forbids was reached, so the process must exit.

    Never catch this exception. It derives from `BaseException` so that `except Exception` cannot
    hide it.
    """


class OutsideCall(BaseException):
    """A service under test called another process or machine, which simulations do not allow."""


class ErrorCode(StrEnum):
    """The stable error codes. Services add their own refusal codes, such as OUT_OF_STOCK."""

    INVALID_INPUT = "E_INVALID_INPUT"
    INVALID_KEY = "E_INVALID_KEY"
    TOO_LARGE = "E_TOO_LARGE"
    TOO_LITTLE = "E_TOO_LITTLE"
    HELD = "E_HELD"
    UNKNOWN_SAGA = "E_UNKNOWN_SAGA"
    KEY_CONFLICT = "E_KEY_CONFLICT"
    KEY_SPENT = "E_KEY_SPENT"
    KEY_USED = "E_KEY_USED"
    OVERLOADED = "E_OVERLOADED"
    DRAINING = "E_DRAINING"
    UNAVAILABLE = "E_UNAVAILABLE"
    TIMEOUT = "E_TIMEOUT"
    CANCELLED = "E_CANCELLED"
    SERVICE_UNAVAILABLE = "E_SERVICE_UNAVAILABLE"
    SERVICE_ERROR = "E_SERVICE_ERROR"
    QUARANTINED = "E_QUARANTINED"
    SUSPECT = "E_SUSPECT"
    FAILOVER = "E_FAILOVER"
    UNKNOWN = "E_UNKNOWN"
    NOT_READY = "E_NOT_READY"
    FENCED = "E_FENCED"
    LATE_PREPARE = "E_LATE_PREPARE"
    EXPIRED = "E_EXPIRED"
    FINGERPRINT = "E_FINGERPRINT"
    VIOLATION = "E_VIOLATION"
    UNREACHABLE = "E_UNREACHABLE"
    PENDING = "E_PENDING"
    BUILDER_FAILED = "E_BUILDER_FAILED"
    SAGA_DEFINITION = "E_SAGA_DEFINITION"
    SERVICE_DEFINITION = "E_SERVICE_DEFINITION"
    CONFIG = "E_CONFIG"
    DATA_DIR = "E_DATA_DIR"
    DATA_DIR_IN_USE = "E_DATA_DIR_IN_USE"
    STORE_REFUSED = "E_STORE_REFUSED"
    DISK_FULL = "E_DISK_FULL"
    TRACE_ROW = "E_TRACE_ROW"
    PAUSED = "E_PAUSED"
    SALES_HELD = "E_SALES_HELD"
    KEY_LOST = "E_KEY_LOST"
    POSITION_EXPIRED = "E_POSITION_EXPIRED"
    POSITION_LOST = "E_POSITION_LOST"
    NOT_RESOLVABLE = "E_NOT_RESOLVABLE"
    TOO_LATE = "E_TOO_LATE"
    STILL_OPEN = "E_STILL_OPEN"
    UNAUTHORIZED = "E_UNAUTHORIZED"
    FORBIDDEN = "E_FORBIDDEN"
    FLOW_FAILED = "E_FLOW_FAILED"
    REPLAY = "E_REPLAY"
    WAIT_TIMEOUT = "E_WAIT_TIMEOUT"
    ABANDONED = "E_ABANDONED"
    UNKNOWN_EVENT = "E_UNKNOWN_EVENT"
    EVENT_CONFLICT = "E_EVENT_CONFLICT"
    SCHEDULE_HELD = "E_SCHEDULE_HELD"
    RESULTS_MISSING = "E_RESULTS_MISSING"
    KEY_ABORTED = "E_KEY_ABORTED"
    NOT_REDRIVABLE = "E_NOT_REDRIVABLE"
    REDRIVEN = "E_REDRIVEN"
    KEY_FORGOTTEN = "E_KEY_FORGOTTEN"
    CALL_UNDER_WAY = "E_CALL_UNDER_WAY"


class CatalogueEntry(NamedTuple):
    """What a code means, and what the caller or an operator can do.

    One code can reach a caller as an error, end a transaction, or park a step of a transaction that
    has committed. Each of these needs its own advice. Only `aborted_remedy` may advise a new key,
    because in the other situations the old key may have committed.
    """

    meaning: str
    remedy: str
    # Whether the effect of the request is known for certain.
    definite: bool = True
    # The `field` and `is_missing` of every error with this code.
    field: str = ""
    is_missing: bool = False
    # The advice for a transaction that has aborted with this code, if it differs from `remedy`.
    aborted_remedy: str = ""
    # The advice for a step or transaction that is parked with this code; see `PARKED_REMEDY`.
    parked_remedy: str = ""


# The advice for a step that is parked with a service's own code, or with any other code that has no
# advice of its own.
PARKED_REMEDY: Final = (
    "fix what the service reports, then run `raytx retry ID`; or finish the step by hand, then run "
    "`raytx resolve ID STEP`"
)
_REFUSED_SEND = (
    "the target refuses this start or signal: handle the case by hand, then run "
    "`raytx resolve ID STEP`"
)
_NEW_KEY = "then redrive it, or let its caller submit with a new key"

CATALOGUE: dict[ErrorCode, CatalogueEntry] = {
    ErrorCode.INVALID_INPUT: CatalogueEntry(
        "a flow's input, a step's request or another argument is invalid",
        "correct the field that the message names",
        aborted_remedy=f"correct the field that the message names, {_NEW_KEY}",
        parked_remedy="deploy code whose models accept the stored data, then run `raytx retry ID`",
    ),
    ErrorCode.INVALID_KEY: CatalogueEntry(
        "the transaction key is invalid",
        "use 1 to 256 bytes of UTF-8 text without control characters",
        field="key",
    ),
    ErrorCode.TOO_LARGE: CatalogueEntry(
        "an input, result, event or query answer exceeds its size limit",
        "split the transaction, or return less data",
    ),
    ErrorCode.TOO_LITTLE: CatalogueEntry(
        "`state.take` asked for more than a quantity (a counter) has left, after subtracting the "
        "amounts that other flows have reserved",
        "add to the quantity, or catch `TooLittle` in the handler to refuse with your own code",
    ),
    ErrorCode.HELD: CatalogueEntry(
        "a step needs a state key that another flow holds. That flow is asleep or parked, is "
        "taking too long, or is in a deadlock with this one",
        "wait until that flow has ended. If the value is a count, avoid the conflict with "
        "`state.take` and `state.add`",
        parked_remedy="it has lost a deadlock, and is retried automatically",
    ),
    ErrorCode.UNKNOWN_SAGA: CatalogueEntry(
        "the deployed app has no flow with this name or version",
        "check the name, or deploy the app that defines it",
        parked_remedy="deploy an app that has this version of the flow; it is then retried "
        "automatically",
        field="saga",
        is_missing=True,
    ),
    ErrorCode.KEY_CONFLICT: CatalogueEntry(
        "the key was already used with a different flow or input",
        "look up the key first, because its transaction may have committed; a retry must repeat "
        "the original flow and input, and unrelated work needs a key of its own",
        parked_remedy=_REFUSED_SEND,
        field="key",
    ),
    ErrorCode.KEY_SPENT: CatalogueEntry(
        "the key belongs to a transaction that has ended and expired; the message has its day and "
        "outcome",
        "if this request repeats that transaction, use the outcome in the message; new work needs "
        "a key of its own, such as one with its date",
        parked_remedy=_REFUSED_SEND,
        field="key",
    ),
    ErrorCode.OVERLOADED: CatalogueEntry(
        "the deployment is full, or one service has too long a queue, so this submit started "
        "nothing",
        "wait `retry_after_ms`, then retry with the same key",
        aborted_remedy=f"wait until the load has fallen, {_NEW_KEY}",
        parked_remedy="find the slow service with `raytx top`; the step is retried automatically",
    ),
    ErrorCode.DRAINING: CatalogueEntry(
        "the deployment is about to stop, so this submit started nothing",
        "wait `retry_after_ms`, then retry with the same key",
    ),
    ErrorCode.UNAVAILABLE: CatalogueEntry(
        "a service, its provider or PostgreSQL is unavailable",
        "if the submit was refused, wait `retry_after_ms`, then retry with the same key. If "
        "a transaction's outcome has this code instead, the transaction has aborted for good. "
        "`raytx status` shows the cause",
        aborted_remedy=f"fix the cause that `raytx status` shows, {_NEW_KEY}",
        parked_remedy="fix the cause that `raytx status` shows; the step is retried automatically",
    ),
    ErrorCode.TIMEOUT: CatalogueEntry(
        "a step exceeded its timeout, or the transaction aborted because it passed its deadline "
        "or kept locks for 60 s. If the transaction has already been decided, the code has "
        "another meaning: a step is parked because its handler has answered `NotYet` for a day",
        "find the slow step with `raytx show`",
        aborted_remedy="redrive it, or submit with a new key and perhaps a longer `deadline_ms`",
        parked_remedy="`raytx show ID` says what the step is waiting for; it is retried "
        "automatically",
    ),
    ErrorCode.CANCELLED: CatalogueEntry(
        "the transaction was cancelled before it was decided", "no action is needed"
    ),
    ErrorCode.SERVICE_UNAVAILABLE: CatalogueEntry(
        "a service stayed silent or kept failing",
        "check that service with `raytx status`",
        aborted_remedy=f"check the service that the outcome names, {_NEW_KEY}",
        parked_remedy="fix the service; the step is retried automatically, or at once with "
        "`raytx retry ID`",
    ),
    ErrorCode.SERVICE_ERROR: CatalogueEntry(
        "a handler raised an exception, or its provider failed, so the handler's writes were "
        "discarded. A query fails with this code at once, and a step only after retries",
        "check the provider or fix the line that the message names",
        aborted_remedy=f"check the provider or fix the line that the message names, {_NEW_KEY}",
        parked_remedy="check the provider or web app that the message names, or fix the line that "
        "it names and deploy the fix; the step is retried automatically",
    ),
    ErrorCode.QUARANTINED: CatalogueEntry(
        "the app's code repeatedly crashed or hung its process while it ran this transaction or "
        "query. To protect the others, raytx no longer runs this one",
        "look for the cause in raytx's log files or on Ray's dashboard, and deploy a fix",
        parked_remedy="its shard or service died repeatedly while running it: read that process's "
        "log, deploy a fix, then run `raytx retry ID`",
    ),
    ErrorCode.SUSPECT: CatalogueEntry(
        "a shard keeps crashing, so raytx runs the transactions that may be the cause one at a "
        "time",
        "wait until this transaction continues or gets `E_QUARANTINED`",
        parked_remedy="its shard died while running it, so it is now retried in isolation: wait",
        definite=False,
    ),
    ErrorCode.FAILOVER: CatalogueEntry(
        "a transaction, step or scheduled run is parked, because a failover or restore may have "
        "lost its latest progress. It may already have called a provider or been cancelled",
        "an operator must run `raytx reconcile`, and follow its advice",
        parked_remedy="it may have been served or cancelled before a failover or restore: run "
        "`raytx reconcile`, which names the right command for each item. A cancel can void a "
        "captured payment",
        definite=False,
    ),
    ErrorCode.UNKNOWN: CatalogueEntry(
        "no transaction has this id or key",
        "check the id, or submit the key",
        parked_remedy=_REFUSED_SEND,
        is_missing=True,
    ),
    ErrorCode.NOT_READY: CatalogueEntry(
        "a request reached a shard that is still recovering, or is not responsible for the "
        "transaction",
        "the client resends the request by itself",
        definite=False,
    ),
    ErrorCode.FENCED: CatalogueEntry(
        "a message came from a raytx process that was replaced",
        "no action is needed",
        definite=False,
    ),
    ErrorCode.LATE_PREPARE: CatalogueEntry(
        "a delayed step reached its service after raytx had already rolled that step back, so it "
        "was not run",
        "no action is needed",
    ),
    ErrorCode.EXPIRED: CatalogueEntry(
        "a step was not run, because its transaction is older than the retention period",
        "check the machines' clocks and `retention_ms`",
        aborted_remedy=f"check the machines' clocks and `retention_ms`, {_NEW_KEY}",
        parked_remedy="the service no longer knows whether it ran this step: check, finish the "
        "step "
        "by hand if necessary, then run `raytx resolve ID STEP`",
    ),
    ErrorCode.FINGERPRINT: CatalogueEntry(
        "a step ran again with a different request than before, and raytx could not roll the "
        "first request back and send the new one",
        "build requests only from the input and the results of steps. If conflicts in your "
        "database keep changing a request to a provider, lock the rows before the call, or leave "
        "generated ids out. If you use a `Saga`, rewrite it as a flow",
        parked_remedy="a request has changed since it was sent: fix any cause that the message "
        "names, and run `raytx retry ID`, which allows one more replacement",
    ),
    ErrorCode.VIOLATION: CatalogueEntry(
        "the transaction log and a service disagree about a step, for example on whether it has "
        "committed, so the step is parked",
        "run `raytx audit`, and find out which database was replaced or edited",
        parked_remedy="log and ledger contradict each other: stop the deployment, run `raytx "
        "audit`, and find out which database was changed. If the step is `(seal SERVICE)`, enter "
        "the lost changes in that service's database by hand, and resolve the step",
    ),
    ErrorCode.UNREACHABLE: CatalogueEntry(
        "the deployment cannot be reached",
        "check `raytx status`, then ask again with the same key, because the submit may have "
        "succeeded",
        definite=False,
    ),
    ErrorCode.PENDING: CatalogueEntry(
        "the client's wait for the outcome timed out. If the client cannot reach the deployment, "
        "the message gives the reason",
        "wait again on the handle, or look the transaction up by id or key, as with "
        "`client.lookup`",
        definite=False,
    ),
    ErrorCode.BUILDER_FAILED: CatalogueEntry(
        "in a `Saga`, a step's `request` function raised or built more than 16 MiB",
        "fix that function",
        parked_remedy="fix the step's `request` function and deploy it",
    ),
    ErrorCode.SAGA_DEFINITION: CatalogueEntry(
        "a flow's definition is invalid", "fix the step that the message names"
    ),
    ErrorCode.SERVICE_DEFINITION: CatalogueEntry(
        "a service's definition is invalid, or a step broke a rule for databases or web services, "
        "such as writing to a web service twice",
        "fix the code that the message names",
    ),
    ErrorCode.CONFIG: CatalogueEntry(
        "a setting or option is invalid, the app cannot be imported, a different app is running, "
        "a dependency is missing, or the deployment was not started in the way that the call "
        "needs, such as on Ray or for rehearsals",
        "correct the problem that the message names",
    ),
    ErrorCode.DATA_DIR: CatalogueEntry(
        "the data directory is a file, is not writable, or does not belong to raytx",
        "choose a writable directory",
    ),
    ErrorCode.DATA_DIR_IN_USE: CatalogueEntry(
        "another deployment is running on this data directory",
        "use that deployment, or stop it first (`raytx down`, or end the program that started it)",
    ),
    ErrorCode.STORE_REFUSED: CatalogueEntry(
        "a database is missing, damaged, incomplete or an older copy",
        "restore the newest backup of all of raytx's data, never a part of it. If a service's own "
        "database has lost commits, repair its rows, then run `raytx settle --accept-loss "
        "SERVICE`",
    ),
    ErrorCode.DISK_FULL: CatalogueEntry(
        "a disk is full, so new transactions are rejected while open ones finish",
        "free some space, then retry with the same key",
        aborted_remedy=f"free some space, {_NEW_KEY}",
        parked_remedy="free some space; the step is retried automatically",
    ),
    ErrorCode.TRACE_ROW: CatalogueEntry(
        "`raytx load` cannot parse a row of its file", "correct the row, or pass `--skip-bad`"
    ),
    ErrorCode.PAUSED: CatalogueEntry(
        "an operator has paused the flow or one of its services, so this submit started nothing",
        "retry with the same key once it is resumed; `raytx status` shows who paused it",
        aborted_remedy=f"wait until it is resumed, {_NEW_KEY}",
        parked_remedy="lift the pause with the command that `raytx status` prints; the step is "
        "retried automatically",
    ),
    ErrorCode.SALES_HELD: CatalogueEntry(
        "a failover or restore has lost commits, and raytx cannot yet tell new orders from lost "
        "ones, so this submit started nothing. An earlier submit of the key may have paid",
        "retry with the same key, never with a new one; an operator must run `raytx reconcile`",
    ),
    ErrorCode.KEY_LOST: CatalogueEntry(
        "the key belongs to an order that a failover or restore has lost, and that may have paid",
        "look the order up at its provider, and then refund it or enter it by hand, as the guide "
        "to recovery describes",
        field="key",
    ),
    ErrorCode.POSITION_EXPIRED: CatalogueEntry(
        "the consumer of the change feed is too far behind: commits that it has not read are older "
        "than the retention period",
        "rebuild the consumer's data from `raytx export`, and continue after the export's "
        "`changes_after`",
        field="after",
    ),
    ErrorCode.POSITION_LOST: CatalogueEntry(
        "commits that the change feed had already delivered were lost, for example in a failover "
        "or restore",
        "rebuild the consumer's data from `raytx export`. Or undo, in the consumer, the changes "
        "after the position that the message names, and continue there",
        field="after",
    ),
    ErrorCode.NOT_RESOLVABLE: CatalogueEntry(
        "`raytx resolve` applies only to a parked step, to the failing rollback of a step that its "
        "flow has given up, to a flow that is stuck at or after an awaited `perform_` step, or to "
        "a transaction whose outcome is in doubt after a restore or failover",
        "after a restore or failover, follow `raytx reconcile`; otherwise wait, or use `raytx "
        "retry` or `raytx cancel`",
    ),
    ErrorCode.TOO_LATE: CatalogueEntry(
        "a cancel or an event came after the transaction was decided, or an event came after the "
        "flow's wait for it had timed out, or a cancel came after an awaited `perform_` step",
        "see `raytx show` for the transaction's outcome",
        parked_remedy=_REFUSED_SEND,
    ),
    ErrorCode.STILL_OPEN: CatalogueEntry(
        "`raytx forget` found an unfinished transaction, `raytx reconcile --close` found that a "
        "recovery is incomplete, or `--nothing-lost` was given although commits were lost",
        "let the transaction end, or follow the advice of `raytx reconcile`; then run the command "
        "again",
    ),
    ErrorCode.UNAUTHORIZED: CatalogueEntry(
        "an HTTP request has no valid token, or a browser sent it from another site's page",
        "send the request from a server, with `Authorization: Bearer TOKEN` and a token that "
        "`raytx serve` accepts",
    ),
    ErrorCode.FORBIDDEN: CatalogueEntry(
        "the token of an HTTP request lacks the right that the request needs",
        "use another token, or add the right to the file of `raytx serve --tokens`",
    ),
    ErrorCode.FLOW_FAILED: CatalogueEntry(
        "a flow's function raised an unexpected exception or broke a rule",
        "fix the line that the message names, and deploy the fix",
        parked_remedy="fix the flow's function and deploy it, or run `raytx cancel ID`; its "
        "holds stay until then. After a step that cannot be undone, follow `raytx show ID` instead",
    ),
    ErrorCode.REPLAY: CatalogueEntry(
        "on replay, a flow asked for steps that differ from those in the log",
        "make the function deterministic. If you have edited it, put the old code back, and "
        "deploy your edit as a new version",
        parked_remedy="the flow's function no longer matches its logged steps: restore it and "
        "deploy it, or run `raytx cancel ID`; its holds stay until then",
    ),
    ErrorCode.WAIT_TIMEOUT: CatalogueEntry(
        "an event did not arrive in time",
        "catch `WaitTimeout` in the flow, or wait longer",
        aborted_remedy="redrive it or submit with a new key, if the work should still happen",
        parked_remedy="the flow has made a call that cannot be undone: send the late event, or "
        "deploy a flow that catches `WaitTimeout`",
    ),
    ErrorCode.SCHEDULE_HELD: CatalogueEntry(
        "a schedule has stopped because the clock may be wrong. The schedule has missed more than "
        "1,000 ticks (scheduled runs), or is over 27 days late. Or the clock has moved backwards, "
        "so that a tick that counts as done is in the future again",
        "check the machine's clock, then run `raytx catch-up NAME` to start the missed ticks, or "
        "add `--skip` to drop them",
    ),
    ErrorCode.ABANDONED: CatalogueEntry(
        "a step was undone while its flow went on, as after a failed `gather` or `attempt` block. "
        "The code appears in `raytx show`, and as the `reason` that a rollback handler gets",
        "look at the step that failed",
    ),
    ErrorCode.UNKNOWN_EVENT: CatalogueEntry(
        "the transaction's flow has no event with this name",
        "use one of the names in the flow's `events`",
        parked_remedy=_REFUSED_SEND,
        field="event",
        is_missing=True,
    ),
    ErrorCode.EVENT_CONFLICT: CatalogueEntry(
        "a flow accepts one event of each name, and has already accepted another one. You may "
        "repeat an event, but not with a different body, or from another transaction's `tx.signal`",
        "see `raytx show` for the accepted event. To send several events of one name, give each "
        "its own value for the argument `item`",
        parked_remedy="the target already has this event and item: send the event with "
        "`raytx signal TARGET EVENT BODY --item NEW`, run `raytx resolve ID STEP`, and give each "
        "`tx.signal` its own `item`",
    ),
    ErrorCode.RESULTS_MISSING: CatalogueEntry(
        "the steps' results or the flow's return value are unavailable. The transaction has "
        "aborted, has expired or was erased with `raytx forget`, or its value does not fit the "
        "flow's current return type",
        "check `outcome.committed`, which is final, and query the services for their state",
        is_missing=True,
    ),
    ErrorCode.KEY_USED: CatalogueEntry(
        "a batch has not started this child, because another transaction had its key; the code "
        "appears only in the batch's counts",
        "see `raytx show KEY` for that transaction; new work needs a key of its own, such as one "
        "with its date",
    ),
    ErrorCode.KEY_ABORTED: CatalogueEntry(
        "a `tx.start` or `client.start` started nothing, because its key belongs to a transaction "
        "that was cancelled or aborted",
        "see `raytx show` for the reason; if the work should still run, use `raytx redrive`, or "
        "start it under an unused key",
        parked_remedy="the child's key has aborted, so nothing was started: if the child should "
        "still run, `raytx redrive` its key and retry the parent. Otherwise, or if that key "
        "cannot be redriven, run `raytx resolve ID STEP`",
    ),
    ErrorCode.KEY_FORGOTTEN: CatalogueEntry(
        "a step is parked, because its call may have taken effect, and its provider may have "
        "forgotten the idempotency key since. A repeat could then take effect twice",
        "if the provider keeps its keys for longer than the service's `keys_kept_ms`, correct that "
        "and deploy. If a repeat of the handler is harmless, mark it with `@raytx.repeatable` and "
        "deploy. Otherwise look the call up at the provider, and follow the advice of `raytx show`",
        parked_remedy="the provider may have forgotten the key of a call that may have taken "
        "effect: `raytx show ID` says what to look up there, and which command fits each answer",
        definite=False,
    ),
    ErrorCode.CALL_UNDER_WAY: CatalogueEntry(
        "a step's call has no answer and may still take effect, so a look at its provider proves "
        "nothing yet",
        "wait until `raytx show` asks you to look the call up, and look only then. An unanswered "
        "call ends `call_ms_max` after it began, and once its thread has ended",
        parked_remedy="the call may still take effect, so do not look it up yet. If no answer "
        "arrives, raytx will ask you to",
        definite=False,
    ),
    ErrorCode.NOT_REDRIVABLE: CatalogueEntry(
        "a redrive was refused, and nothing was started",
        "read the message, which says whether `--include` can allow it",
    ),
    ErrorCode.REDRIVEN: CatalogueEntry(
        "a cancel named the id of an aborted transaction that has been redriven, which means that "
        "an operator has run it again under a new id",
        "cancel the transaction by its key, or by the new id that the message gives",
    ),
}


def entry_of(code: str) -> CatalogueEntry | None:
    """Return the entry of a raytx code, or None for the code of a service's refusal."""
    return CATALOGUE.get(code)  # type: ignore[call-overload,no-any-return]  # a text may be no code


def aborted_remedy_of(code: str) -> str:
    """Return the advice for a transaction that has aborted, or "" after a service's refusal."""
    entry = entry_of(code)
    return (entry.aborted_remedy or entry.remedy) if entry else ""


def parked_remedy_of(code: str) -> str:
    """Return the advice for a parked step, whose transaction may have committed."""
    entry = entry_of(code)
    return (entry and entry.parked_remedy) or PARKED_REMEDY


def invalid_input(message: str, field: str = "", *, is_missing: bool = False) -> DefiniteError:
    """Make an E_INVALID_INPUT error, whose message names the field and says what to do."""
    return DefiniteError(ErrorCode.INVALID_INPUT, message, field=field, is_missing=is_missing)


def wrong_type(field: str, expected: str, value: object) -> DefiniteError:
    """Make the E_INVALID_INPUT error for an argument that must be, for example, "text"."""
    message = f"{field}: must be {expected}; got {type(value).__name__}"
    return WrongTypeError(ErrorCode.INVALID_INPUT, message, field=field)


def config_error(message: str, field: str = "") -> DefiniteError:
    """Make an E_CONFIG error, whose message names the setting and says what to do."""
    return DefiniteError(ErrorCode.CONFIG, message, field=field)


def not_created_error(data: str) -> IndefiniteError:
    return unreachable_error(f"{data} has no transaction log yet: try again once raytx has started")


def unreachable_error(message: str) -> IndefiniteError:
    """Make an E_UNREACHABLE error, after which a request may or may not have taken effect."""
    return IndefiniteError(ErrorCode.UNREACHABLE, message)
