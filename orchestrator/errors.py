"""Every error that raytx raises; `docs/reference/errors.md` is generated from the catalogue."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Any


class RaytxError(Exception):
    """Base of the errors that callers can meet.

    Attributes:
        code: stable, for programs.
        message: for people; it names the field that is wrong and what to do.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message

    # The inherited one would call the class with the text as its only argument
    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.code, self.message), self.__dict__


class DefiniteError(RaytxError):
    """It did not happen: nothing was logged and nothing is held."""


class IndefiniteError(RaytxError):
    """It may have happened: ask again with the same key or id."""


class RefusedForNowError(DefiniteError):
    """Nothing was begun: try again with the same key after `retry_after_ms`."""

    def __init__(self, code: str, message: str, retry_after_ms: int) -> None:
        super().__init__(code, message)
        self.retry_after_ms = retry_after_ms

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.code, self.message, self.retry_after_ms), self.__dict__


class OverloadedError(RefusedForNowError):
    """There is no room for the transaction: try again with the same key after `retry_after_ms`."""

    def __init__(self, message: str, retry_after_ms: int) -> None:
        super().__init__(ErrorCode.OVERLOADED, message, retry_after_ms)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.message, self.retry_after_ms), self.__dict__


class MissingResultsError(KeyError):
    """The transaction has committed, but none of its results is available."""

    def __str__(self) -> str:
        return str(self.args[0])


class InvariantViolation(BaseException):
    """A state that the protocol forbids: the process must end, not go on."""


class OutsideCall(BaseException):
    """A service under test called another process or machine: simulated time does not allow it."""


class ErrorCode(StrEnum):
    """The stable codes. Services add their own for refusals, plain words such as OUT_OF_STOCK."""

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
    UNAUTHORIZED = "E_UNAUTHORIZED"


@dataclass(frozen=True, slots=True)
class CatalogueEntry:
    """The explanation of one code.

    Attributes:
        meaning: what happened.
        definite: whether it is certain that nothing happened, or what did.
        raised_by: the parts of raytx that raise it.
        remedy: what the caller or an operator can do.
    """

    meaning: str
    definite: bool
    raised_by: str
    remedy: str


CATALOGUE: dict[ErrorCode, CatalogueEntry] = {
    ErrorCode.INVALID_INPUT: CatalogueEntry(
        "the input or a request does not fit its model; the message names the field",
        True,
        "client, shard, service",
        "correct the field named and submit again",
    ),
    ErrorCode.INVALID_KEY: CatalogueEntry(
        "the idempotency key is empty, longer than 256 bytes, not valid UTF-8 or has control "
        "characters",
        True,
        "client, shard",
        "use 1 to 256 bytes of UTF-8 text without control characters",
    ),
    ErrorCode.TOO_LARGE: CatalogueEntry(
        "the encoded input, the result of a step, or the answer to a query is larger than 4 MiB",
        True,
        "client, shard, service",
        "split the order or shorten its texts; return less from the step or the query",
    ),
    ErrorCode.UNKNOWN_SAGA: CatalogueEntry(
        "the deployed app has no saga of this name (or version)",
        True,
        "client, shard",
        "check the name, or deploy the app that defines it",
    ),
    ErrorCode.KEY_CONFLICT: CatalogueEntry(
        "the key is bound to a transaction with another saga or input",
        True,
        "transaction log, shard",
        "use a new key for a new transaction; repeat a key only with the same saga and input",
    ),
    ErrorCode.OVERLOADED: CatalogueEntry(
        "the shard, or the client, has as many open transactions as it admits, or too many of them "
        "wait for one service; this submit began nothing (if the client refuses it, an earlier one "
        "with the same key may have)",
        True,
        "shard, client",
        "wait `retry_after_ms`, then submit again with the same key",
    ),
    ErrorCode.DRAINING: CatalogueEntry(
        "the deployment is about to be stopped (`raytx down --drain`) and begins nothing new; this "
        "submit began nothing",
        True,
        "shard",
        "wait `retry_after_ms`, then submit again with the same key, to the next deployment if "
        "there is one",
    ),
    ErrorCode.UNAVAILABLE: CatalogueEntry(
        "a service at which the saga prepares is known to be down (its circuit breaker is open), "
        "or PostgreSQL is away or full; this submit began nothing (an earlier one with the same "
        "key may have). As the code of an ABORTED outcome: a service's provider does not answer",
        True,
        "shard, client",
        "wait `retry_after_ms`, then submit again with the same key (after ABORTED, with a new "
        "one); `raytx status` shows what is wrong",
    ),
    ErrorCode.TIMEOUT: CatalogueEntry(
        "the deadline passed before the transaction was decided; it was aborted",
        True,
        "shard",
        "submit with a new key and perhaps a longer deadline_ms",
    ),
    ErrorCode.CANCELLED: CatalogueEntry(
        "the transaction was cancelled before it was decided",
        True,
        "shard",
        "nothing: a caller asked for it",
    ),
    ErrorCode.SERVICE_UNAVAILABLE: CatalogueEntry(
        "a service did not answer, or failed with transient errors, until the retries or the "
        "deadline ran out; the transaction was aborted",
        True,
        "shard",
        "look at the service named in the outcome, then submit with a new key",
    ),
    ErrorCode.SERVICE_ERROR: CatalogueEntry(
        "a service's code raised an exception; its writes were discarded, and the attempt is "
        "retried like one with a transient error (a query is not)",
        True,
        "service",
        "read the traceback in the service's log and fix the bug",
    ),
    ErrorCode.QUARANTINED: CatalogueEntry(
        "the app's code crashed or hung a shard or a service several times while it ran for this "
        "transaction or query, and is no longer run for it",
        True,
        "shard, service",
        "read the log of that process and deploy a fix; an undecided transaction was aborted, and "
        "`raytx retry` runs a step again that a service has parked",
    ),
    ErrorCode.SUSPECT: CatalogueEntry(
        "the transaction was open at several crashes of its shard without progress, and is tried "
        "alone now",
        False,
        "shard",
        "wait: it goes on if it is harmless, and is quarantined if the shard crashes again",
    ),
    ErrorCode.UNKNOWN: CatalogueEntry(
        "no transaction has this id (or key)",
        True,
        "shard, client",
        "check the id; by key, submit it",
    ),
    ErrorCode.NOT_READY: CatalogueEntry(
        "the shard has not recovered its partitions yet, or does not own this one",
        False,
        "shard",
        "ask again",
    ),
    ErrorCode.FENCED: CatalogueEntry(
        "the sender's epoch is lower than one already seen: another process has taken over",
        False,
        "transaction log, service",
        "nothing: that process finishes the transaction",
    ),
    ErrorCode.LATE_PREPARE: CatalogueEntry(
        "a prepare arrived after the rollback of its step and was refused",
        True,
        "service",
        "nothing: the transaction was aborted",
    ),
    ErrorCode.EXPIRED: CatalogueEntry(
        "a prepare or perform is older than the retention watermark; it is never run",
        True,
        "service",
        "submit again with a new key",
    ),
    ErrorCode.FINGERPRINT: CatalogueEntry(
        "a repeated prepare has another request than the first one",
        True,
        "service",
        "make the step's request builder a pure function of input and results",
    ),
    ErrorCode.VIOLATION: CatalogueEntry(
        "the protocol forbids the message in the ledger's state; nothing was changed, and the step "
        "is parked",
        True,
        "service",
        "run `raytx audit`; an operator has to look",
    ),
    ErrorCode.UNREACHABLE: CatalogueEntry(
        "the deployment cannot be reached",
        False,
        "client, command line",
        "check `raytx status`; what was submitted may have happened: ask again by key",
    ),
    ErrorCode.PENDING: CatalogueEntry(
        "the wait for the outcome timed out; the transaction goes on",
        False,
        "client",
        "wait again on the handle, or ask by id or key",
    ),
    ErrorCode.BUILDER_FAILED: CatalogueEntry(
        "a step's request builder raised, or made a request of more than 16 MiB; before the "
        "decision the transaction is aborted, after it the step is parked",
        True,
        "shard",
        "fix the builder: it must be a pure function of input and results",
    ),
    ErrorCode.SAGA_DEFINITION: CatalogueEntry(
        "a saga's definition is wrong; the message names the step",
        True,
        "Saga, Step, App",
        "fix the definition",
    ),
    ErrorCode.SERVICE_DEFINITION: CatalogueEntry(
        "a service class lacks a method or a type annotation; the message names it",
        True,
        "Service, App",
        "fix the class",
    ),
    ErrorCode.CONFIG: CatalogueEntry(
        "a setting or an option is unknown or out of range, the app cannot be imported, another "
        "app or version runs there, or something that is needed is not installed; the message says "
        "which",
        True,
        "command line, client, actors",
        "correct what the message names",
    ),
    ErrorCode.DATA_DIR: CatalogueEntry(
        "the data directory is a file, cannot be written or is not one of raytx",
        True,
        "command line, client",
        "name a directory that can be written",
    ),
    ErrorCode.DATA_DIR_IN_USE: CatalogueEntry(
        "another deployment runs on this data directory",
        True,
        "command line, client",
        "use that deployment, or stop it first (`raytx down`)",
    ),
    ErrorCode.STORE_REFUSED: CatalogueEntry(
        "a database is missing, damaged, an older copy, or lacks records; the message says which "
        "and where",
        True,
        "transaction log, service",
        "restore the newest copy of the whole data directory; never start with a part of it",
    ),
    ErrorCode.DISK_FULL: CatalogueEntry(
        "the disk of the transaction log or of a service is full: nothing new is begun, and open "
        "transactions are finished",
        True,
        "transaction log, service",
        "free some space, then submit again with the same key (after an abort: with a new one)",
    ),
    ErrorCode.TRACE_ROW: CatalogueEntry(
        "a row of the trace cannot be parsed; the message names row and column",
        True,
        "load generator",
        "correct the row, or pass --skip-bad",
    ),
    ErrorCode.PAUSED: CatalogueEntry(
        "an operator has paused the saga, or a service that it needs; nothing was begun (a repeat "
        "of an accepted submit is answered all the same)",
        True,
        "shard",
        "wait until it is resumed (`raytx status` shows who paused it), then submit again with the "
        "same key",
    ),
    ErrorCode.NOT_RESOLVABLE: CatalogueEntry(
        "only a parked step of a decided transaction can be resolved; the message gives the step's "
        "state",
        True,
        "shard, transaction log",
        "undecided: `raytx cancel`; not parked: wait, or `raytx retry`",
    ),
    ErrorCode.TOO_LATE: CatalogueEntry(
        "an operator's action came too late: the transaction has another decision, or has ended",
        True,
        "operator actions",
        "nothing; `raytx show` shows how it ended",
    ),
    ErrorCode.UNAUTHORIZED: CatalogueEntry(
        "a request over HTTP has no valid token, or comes from another web site",
        True,
        "HTTP API",
        "send the token of `raytx serve`: Authorization: Bearer TOKEN",
    ),
}
