"""Retry policies for steps, and the budget that limits retries per service.

The policies compute a delay; the caller waits.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from raytx.errors import ErrorCode, WrongValueError

BUDGET_TOKENS_MAX = 1_000
BUDGET_PER_S = 100
# The retry tokens earned per hundred first attempts.
BUDGET_PERCENT = 10
BUDGET_PER_ANSWER_MILLI = 2_000
# A command that the service is working on is resent after this time or after the attempt timeout,
# whichever is longer. This recovers a lost reply, and starts no second external call.
REMIND_MS = 10_000
# A service gives up on an external call after this time.
CALL_MS_MAX = 60_000
# The longest retry delay that a `NotYet` may request.
RETRY_AFTER_MS_MAX = 3_600_000
# Why a step waits while a rate limit holds back its call.
AWAITS_PERMIT = "waiting for its turn under the provider's rate limit"
# Why a service has not called a handler; see `CallTerms.is_overdue`.
OVERDUE = "the step's timeout has passed"
# Ends the message of a call that failed through no fault of the app. Reports look for this text and
# the next in stored messages.
PROVIDER_IS_DOWN = "; the provider is unavailable"
# Ends the message of a call whose answer the provider has marked as a replay.
PROVIDER_REPLAYS = "; the provider replays a stored error"
# Follows the name of a prepare that cannot be undone without its answer.
NEEDS_RESULT = ", whose result its rollback needs,"
# Ends the message of a call that met a healthy but busy provider.
PROVIDER_IS_BUSY = "; a retry may succeed"
# What calls wait for if they use `asyncio.to_thread` in a burst, and the remedy.
GIVE_SDK_TIMEOUT = "raytx cannot stop a thread, so give the code on that line a timeout"
THREAD_POOL = "the small thread pool of asyncio.to_thread"
USE_PLAIN_HANDLERS = (
    "write the handlers of a blocking SDK as plain `def`, so that each call gets a thread; see "
    "docs/how-to/call-a-provider.md"
)
# Follows the line at which an `async def` handler blocks.
BLOCKS_THE_LOOP = (
    "stalls all `async def` handlers of the service: write its handler as a plain `def`, which "
    "gets a thread, or await an asynchronous client"
)
_DOUBLINGS_MAX = 20


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How one step is retried: exponential backoff with a cap and full jitter.

    Even without a limit on its attempts, a prepare fails at the transaction's deadline.

    Args:
        attempt_timeout_ms: how long to wait for a reply before retrying.
        backoff_ms: raytx waits for a random time of up to this length before the first retry. The
            length doubles with each further retry.
        backoff_ms_max: the length at which the doubling stops.
        attempts_max: how often to try; 0 means no limit. After the last attempt, a prepare fails. A
            commit, rollback or after-commit step must not fail, so raytx parks it for an operator,
            and keeps retrying it every `backoff_ms_max`.

    Source of the jitter rule: M. Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog,
    2015 ("full jitter").
    """

    attempt_timeout_ms: int = 1_000
    backoff_ms: int = 50
    backoff_ms_max: int = 2_000
    attempts_max: int = 0

    def __post_init__(self) -> None:
        for name in ("attempt_timeout_ms", "backoff_ms", "backoff_ms_max"):
            value = getattr(self, name)
            if type(value) is not int or value < 1:
                raise WrongValueError(
                    ErrorCode.CONFIG,
                    f"`{name}` must be a whole number of milliseconds, at least 1; got {value!r}",
                    field=name,
                )
        if type(self.attempts_max) is not int or self.attempts_max < 0:
            raise WrongValueError(
                ErrorCode.CONFIG,
                f"`attempts_max` must be 0 (no limit) or more; got {self.attempts_max!r}",
                field="attempts_max",
            )

    def delay_ms(self, attempt: int, salt: str) -> int:
        """Return the delay after this attempt (counted from 1), with jitter derived from `salt`."""
        return 1 + _random(f"{salt}/{attempt}") % min(
            self.backoff_ms_max, self.backoff_ms << min(attempt - 1, _DOUBLINGS_MAX)
        )

    def postponed_ms(self, now_ms: int, salt: str) -> int:
        """Return the delay to use when the retry budget is exhausted: about one attempt timeout."""
        return spread_ms(self.attempt_timeout_ms, now_ms, salt)

    def exhausted(self, attempt: int) -> bool:
        """Whether this attempt is the last one before the step is given up or parked."""
        return 0 < self.attempts_max <= attempt


class RetryBudget:
    """A token bucket that limits the retries to one service.

    Without a budget, an unresponsive service would be sent every open step again each second, and
    become even slower. The bucket gains `per_s` tokens per second, and `percent` tokens per hundred
    first attempts. Every retry that gets a final reply adds two more, so the backlog drains quickly
    once the service is back.

    Sources: Google SRE Book, "Handling Overload"; the "standard" retry mode of the AWS SDKs.
    """

    __slots__ = ("_millitokens", "_per_first", "_per_s", "_refilled_ms", "firsts")

    def __init__(self, per_s: int = BUDGET_PER_S, percent: int = BUDGET_PERCENT) -> None:
        self._per_s = per_s
        self._per_first = percent * 10
        self._millitokens = BUDGET_TOKENS_MAX * 1_000
        self._refilled_ms = 0
        # First attempts since the last call of `take`; `ServiceLimits` counts them.
        self.firsts = 0

    def answered(self) -> None:
        """Add tokens for a retry that got a final reply, which shows that retrying helps."""
        self._add(BUDGET_PER_ANSWER_MILLI)

    def take(self, now_ms: int) -> bool:
        """Take a token for a retry; return False if the bucket is empty."""
        self._add(max(0, now_ms - self._refilled_ms) * self._per_s + self.firsts * self._per_first)
        self.firsts = 0
        self._refilled_ms = max(now_ms, self._refilled_ms)
        if self._millitokens < 1_000:  # noqa: PLR2004 - one token
            return False
        self._millitokens -= 1_000
        return True

    def _add(self, millitokens: int) -> None:
        self._millitokens = min(self._millitokens + millitokens, BUDGET_TOKENS_MAX * 1_000)


PREPARE_RETRY = RetryPolicy()
FINISH_RETRY = RetryPolicy(backoff_ms_max=5_000, attempts_max=20)


def spread_ms(around_ms: int, now_ms: int, salt: str) -> int:
    """Return 0.5 to 1.5 times `around_ms`, varying with the salt and the time."""
    return around_ms // 2 + 1 + _random(f"{salt}/{now_ms}") % around_ms


def _random(salt: str) -> int:
    """Return a pseudorandom number that depends only on the salt."""
    return int.from_bytes(hashlib.blake2b(salt.encode(), digest_size=4).digest(), "big")
