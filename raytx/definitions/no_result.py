"""The answers that a handler returns instead of a result."""

from dataclasses import dataclass, field

from raytx.limits import CODE_CHARS_MAX, clipped, escape_control_characters, has_control_characters
from raytx.retry import RETRY_AFTER_MS_MAX

# Python's message for `raise Refused(...)`.
NOT_AN_EXCEPTION = "exceptions must derive from BaseException"


class NoResult:
    """Base of `Refused` and `NotYet`."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Refused(NoResult):
    """A refusal for a business reason, which a handler returns instead of a result.

    A refusal aborts the transaction, unless its flow catches the `StepError`. If an
    after-commit step refuses, it is parked for an operator.

    Args:
        code: a stable identifier such as OUT_OF_STOCK, at most 64 characters. The code appears in
            the transaction's outcome.
        message: human-readable text, which is truncated to 1,000 characters. The message is stored
            and displayed, so leave secrets out.

    Raises:
        ValueError: the code is empty, too long or has control characters.
    """

    code: str
    message: str = ""

    def __post_init__(self) -> None:
        if not 1 <= len(self.code) <= CODE_CHARS_MAX or has_control_characters(self.code):
            raise ValueError(
                f"a refusal's code must be a plain word of 1 to {CODE_CHARS_MAX} characters"
            )
        # Convert to a plain string, because an enum member would print its name instead of its
        # value.
        object.__setattr__(self, "code", str.__str__(self.code))
        object.__setattr__(self, "message", clipped(escape_control_characters(self.message)))


@dataclass(frozen=True, slots=True)
class NotYet(NoResult):
    """A handler's reply that it cannot decide yet. Nothing is written, and the step is retried.

    Args:
        reason: a text that operators see while the step waits.
        retry_after_ms: the minimum delay before the retry, up to an hour; by default the step's
            `RetryPolicy` decides.
        is_found: whether a provider's handler will find the pending operation by looking it up,
            and so does not rely on its idempotency key. The polls then outlast `keys_kept_ms`.

    Raises:
        ValueError: the delay is not a non-negative integer.
    """

    reason: str = ""
    retry_after_ms: int = 0
    is_found: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        if type(self.retry_after_ms) is not int or self.retry_after_ms < 0:
            raise ValueError("`retry_after_ms` must be a whole number of ms, at least 0")
        object.__setattr__(self, "retry_after_ms", min(self.retry_after_ms, RETRY_AFTER_MS_MAX))
        object.__setattr__(self, "reason", clipped(escape_control_characters(self.reason)))


@dataclass(frozen=True, slots=True)
class ChildReport(NotYet):
    """A subflow's reply. `code` is a `ChildState`, or the code with which the order must abort."""

    code: str = ""


@dataclass(frozen=True, slots=True)
class UnfinishedAbort(Refused):
    """A subflow's refusal, although its child may still have steps to roll back."""
