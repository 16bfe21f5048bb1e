"""Every error that raytx raises; `docs/reference/errors.md` is generated from the catalogue."""

from enum import StrEnum
from typing import Any, NamedTuple


class RaytxError(Exception):
    """The base class of all errors that callers may encounter.

    Attributes:
        code: a stable identifier for programs.
        message: a human-readable text that names the invalid field and says what to do.
        field: the argument or the member of the input that is at fault, such as `lines.0.price`.
            It is empty if no single field is to blame.
        is_missing: whether the request asked for something that does not exist, such as a
            transaction, a saga or a query.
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

    # The inherited `__reduce__` would call the class with the text as its only argument.
    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.code, self.message), self.__dict__


class DefiniteError(RaytxError):
    """The request had no effect: nothing was logged and nothing is held."""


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


class MissingResultsError(RaytxError, KeyError):
    """The result does not exist: the transaction aborted, or its results have been purged.

    This error is not a `DefiniteError`, because the transaction may well have committed.
    """

    def __init__(self, message: str) -> None:
        super().__init__(ErrorCode.RESULTS_MISSING, message)
        self.args = (message,)

    def __str__(self) -> str:
        return self.message

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.message,), self.__dict__


class InvariantViolation(BaseException):
    """A state that the protocol forbids was reached, so the process must exit."""


class OutsideCall(BaseException):
    """A service under test called another process or machine, which simulations do not allow."""


class ErrorCode(StrEnum):
    """The stable error codes. Services add their own refusal codes, such as OUT_OF_STOCK."""

    INVALID_INPUT = "E_INVALID_INPUT"
    INVALID_KEY = "E_INVALID_KEY"
    TOO_LARGE = "E_TOO_LARGE"
    UNKNOWN_SAGA = "E_UNKNOWN_SAGA"
    KEY_CONFLICT = "E_KEY_CONFLICT"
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


class CatalogueEntry(NamedTuple):
    """What a code means, and what the caller or an operator can do."""

    meaning: str
    remedy: str
    # Whether the effect of the request is known for certain.
    definite: bool = True
    # The `field` and `is_missing` of every error with this code.
    field: str = ""
    is_missing: bool = False


CATALOGUE: dict[ErrorCode, CatalogueEntry] = {
    ErrorCode.INVALID_INPUT: CatalogueEntry(
        "the input or a request does not match its model",
        "correct the field that the message names, and submit again",
    ),
    ErrorCode.INVALID_KEY: CatalogueEntry(
        "the idempotency key is invalid",
        "use 1 to 256 bytes of UTF-8 text without control characters",
        field="key",
    ),
    ErrorCode.TOO_LARGE: CatalogueEntry(
        "an input, result, event or query answer exceeds its size limit",
        "split the transaction, or return less data",
    ),
    ErrorCode.UNKNOWN_SAGA: CatalogueEntry(
        "the deployed app has no saga with this name or version",
        "check the name, or deploy the app that defines it",
        field="saga",
        is_missing=True,
    ),
    ErrorCode.KEY_CONFLICT: CatalogueEntry(
        "the key was already used with a different saga or input",
        "use a new key for a new transaction",
        field="key",
    ),
    ErrorCode.OVERLOADED: CatalogueEntry(
        "too many transactions are open or waiting for one service, so this submit started nothing",
        "wait `retry_after_ms`, then retry with the same key",
    ),
    ErrorCode.DRAINING: CatalogueEntry(
        "the deployment is about to stop, so this submit started nothing",
        "wait `retry_after_ms`, then retry with the same key",
    ),
    ErrorCode.UNAVAILABLE: CatalogueEntry(
        "a service, its provider or PostgreSQL is unavailable",
        "wait `retry_after_ms`, then retry with the same key, or with a new key after an abort; "
        "`raytx status` shows the cause",
    ),
    ErrorCode.TIMEOUT: CatalogueEntry(
        "the transaction was aborted because its deadline passed",
        "submit with a new key, and consider a longer `deadline_ms`",
    ),
    ErrorCode.CANCELLED: CatalogueEntry(
        "the transaction was cancelled before it was decided", "no action is needed"
    ),
    ErrorCode.SERVICE_UNAVAILABLE: CatalogueEntry(
        "the transaction was aborted because a service stayed silent or kept failing",
        "check the service that the outcome names, then submit with a new key",
    ),
    ErrorCode.SERVICE_ERROR: CatalogueEntry(
        "a service's code raised an exception, and its writes were discarded. Steps are retried, "
        "but queries are not. A flow that has waited before is parked during the retries",
        "read the traceback in the service's log and fix the bug",
    ),
    ErrorCode.QUARANTINED: CatalogueEntry(
        "the app's code repeatedly crashed or hung an actor for this transaction or query, so "
        "raytx stopped running it",
        "read that actor's log, deploy a fix, and run `raytx retry` for a parked step",
    ),
    ErrorCode.SUSPECT: CatalogueEntry(
        "the transaction may be crashing its shard, and is being tried alone",
        "wait until it continues or is quarantined",
        definite=False,
    ),
    ErrorCode.FAILOVER: CatalogueEntry(
        "the transaction is parked because a failover or restore of the database may have lost its "
        "decision, and it has external steps",
        "check the external systems, then use `raytx retry` to commit it or `raytx cancel` to "
        "abort it",
        definite=False,
    ),
    ErrorCode.UNKNOWN: CatalogueEntry(
        "no transaction has this id or key", "check the id, or submit the key", is_missing=True
    ),
    ErrorCode.NOT_READY: CatalogueEntry(
        "the shard is still recovering, or does not own this partition", "ask again", definite=False
    ),
    ErrorCode.FENCED: CatalogueEntry(
        "another process has taken over from the sender", "no action is needed", definite=False
    ),
    ErrorCode.LATE_PREPARE: CatalogueEntry(
        "a prepare arrived after its own rollback", "no action is needed"
    ),
    ErrorCode.EXPIRED: CatalogueEntry(
        "a prepare or perform is older than the retention watermark, and was not run",
        "submit again with a new key",
    ),
    ErrorCode.FINGERPRINT: CatalogueEntry(
        "a retried prepare has a different request than the original",
        "make the step's request builder deterministic",
    ),
    ErrorCode.VIOLATION: CatalogueEntry(
        "the message contradicts the ledger, so nothing was changed and the step is parked",
        "run `raytx audit`, and investigate",
    ),
    ErrorCode.UNREACHABLE: CatalogueEntry(
        "the deployment cannot be reached",
        "check `raytx status`, then ask again with the same key, because the submit may have "
        "succeeded",
        definite=False,
    ),
    ErrorCode.PENDING: CatalogueEntry(
        "the wait timed out, and the transaction continues",
        "wait again on the handle, or ask by id or key",
        definite=False,
    ),
    ErrorCode.BUILDER_FAILED: CatalogueEntry(
        "a request builder raised an exception or built more than 16 MiB. An undecided "
        "transaction aborts; otherwise the step is parked",
        "fix the request builder",
    ),
    ErrorCode.SAGA_DEFINITION: CatalogueEntry(
        "a saga's definition is invalid", "fix the step that the message names"
    ),
    ErrorCode.SERVICE_DEFINITION: CatalogueEntry(
        "a service's definition is invalid", "fix the method or annotation that the message names"
    ),
    ErrorCode.CONFIG: CatalogueEntry(
        "a setting or option is invalid, the app cannot be imported, a different app is running, "
        "or a dependency is missing",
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
        "a database is missing, damaged, outdated or incomplete",
        "restore the newest copy of the whole data directory, never a part of it",
    ),
    ErrorCode.DISK_FULL: CatalogueEntry(
        "a disk is full, so new transactions are rejected while open ones finish",
        "free some space, then retry with the same key, or with a new key after an abort",
    ),
    ErrorCode.TRACE_ROW: CatalogueEntry(
        "a row of the trace cannot be parsed", "correct the row, or pass `--skip-bad`"
    ),
    ErrorCode.PAUSED: CatalogueEntry(
        "an operator has paused the saga or one of its services, so this submit started nothing",
        "retry with the same key once it is resumed; `raytx status` shows who paused it",
    ),
    ErrorCode.NOT_RESOLVABLE: CatalogueEntry(
        "only a parked step of a decided transaction can be resolved",
        "use `raytx cancel` if the transaction is undecided; otherwise wait or use `raytx retry`",
    ),
    ErrorCode.TOO_LATE: CatalogueEntry(
        "the transaction was already decided differently or has ended, or the wait for this event "
        "has timed out and the flow did not wait for it again",
        "see `raytx show` for its outcome",
    ),
    ErrorCode.STILL_OPEN: CatalogueEntry(
        "a transaction cannot be erased, because its services still need its content",
        "wait until it ends or cancel it, and run `raytx forget` again",
    ),
    ErrorCode.UNAUTHORIZED: CatalogueEntry(
        "an HTTP request has no valid token, or comes from another website",
        "send `Authorization: Bearer TOKEN` with the token of `raytx serve`",
    ),
    ErrorCode.FORBIDDEN: CatalogueEntry(
        "the token of an HTTP request lacks the right that the request needs",
        "use another token, or add the right to the file of `raytx serve --tokens`",
    ),
    ErrorCode.FLOW_FAILED: CatalogueEntry(
        "a flow's function raised an unexpected exception or broke a rule. The flow is aborted, or "
        "parked if it has waited before",
        "fix the line that the message names and reload, or cancel the transaction",
    ),
    ErrorCode.REPLAY: CatalogueEntry(
        "on replay, a flow asked for steps that differ from those in the log. It is aborted, or "
        "parked if it has waited before",
        "make the function deterministic, or restore it and deploy the change as a new version",
    ),
    ErrorCode.WAIT_TIMEOUT: CatalogueEntry(
        "the flow was aborted because an event did not arrive in time",
        "submit with a new key, or catch `WaitTimeout` in the flow",
    ),
    ErrorCode.SCHEDULE_HELD: CatalogueEntry(
        "a schedule has missed more than 1,000 ticks, so it starts none until an operator acts",
        "check the machine's clock, then run `raytx catch-up NAME`, or add `--skip` to drop the "
        "missed ticks",
    ),
    ErrorCode.ABANDONED: CatalogueEntry(
        "a flow stopped waiting for this step, because another step of the same `gather` had "
        "failed. The step is rolled back, and this code appears only in `raytx show`",
        "look at the step that failed",
    ),
    ErrorCode.UNKNOWN_EVENT: CatalogueEntry(
        "the transaction's flow has no event with this name",
        "use one of the names in the flow's `events`",
        field="event",
        is_missing=True,
    ),
    ErrorCode.EVENT_CONFLICT: CatalogueEntry(
        "the flow has already accepted this event with a different body",
        "see `raytx show` for the accepted event; use `item` to send several events of one name",
    ),
    ErrorCode.RESULTS_MISSING: CatalogueEntry(
        "a transaction's results or value cannot be read: it aborted, they were erased or purged, "
        "or the value does not fit this version of the flow",
        "check `outcome.committed`, which is final, and query the services for their state",
        is_missing=True,
    ),
}


def entry_of(code: str) -> CatalogueEntry | None:
    """Return the entry of a raytx code, or None for the code of a service's refusal."""
    return CATALOGUE.get(code)  # type: ignore[call-overload,no-any-return]  # a text may be no code


def invalid_input(message: str, field: str = "", *, is_missing: bool = False) -> DefiniteError:
    """Make an E_INVALID_INPUT error, whose message names the field and says what to do."""
    return DefiniteError(ErrorCode.INVALID_INPUT, message, field=field, is_missing=is_missing)


def config_error(message: str, field: str = "") -> DefiniteError:
    """Make an E_CONFIG error, whose message names the setting and says what to do."""
    return DefiniteError(ErrorCode.CONFIG, message, field=field)


def unreachable_error(message: str) -> IndefiniteError:
    """Make an E_UNREACHABLE error, after which a request may or may not have taken effect."""
    return IndefiniteError(ErrorCode.UNREACHABLE, message)
