"""How an app declares its provider's rate limit, and reports that it has been exceeded.

Waiting for the limit does not count towards `attempts_max`. A pause is kept in memory only, so a
service that restarts forgets it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from raytx.errors import ErrorCode, WrongValueError
from raytx.retry import RETRY_AFTER_MS_MAX

# The delay after a provider has rejected a call as one too many, without naming a delay.
PAUSE_MS_DEFAULT: Final = 1_000
IGNORED_RATE_LIMIT: Final = (
    "`rate_limit` is ignored: for raytx to limit the calls, write "
    "`rate_limit = RateLimit(calls_per_s=...)`"
)


@dataclass(frozen=True, slots=True)
class RateLimit:
    """A provider's limit, which a service declares as `rate_limit = RateLimit(calls_per_s=20)`.

    Args:
        calls_per_s: how many of the service's `async def` methods may start per second. It may be a
            fraction, such as `100 / 60` for 100 calls a minute.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION if the rate is not a positive number.
    """

    calls_per_s: float

    def __post_init__(self) -> None:
        rate: object = self.calls_per_s
        if isinstance(rate, bool) or not isinstance(rate, int | float) or not 0 < rate < math.inf:
            raise WrongValueError(
                ErrorCode.SERVICE_DEFINITION,
                f"`calls_per_s` must be a number above 0, such as 20 or 0.5; got {rate!r}",
                field="calls_per_s",
            )


class RateLimited(Exception):  # noqa: N818 - reads as the provider's answer, like `Refused`
    """Raise this in an async handler to pause all of its service's calls. The step is retried.

    A step that keeps raising it while other calls succeed delays only itself.

    Args:
        retry_after_ms: the length of the pause, up to an hour.

    Raises:
        ValueError: the delay is not a number of at least 0.
    """

    retry_after_ms: int = PAUSE_MS_DEFAULT

    def __init__(self, retry_after_ms: float = PAUSE_MS_DEFAULT) -> None:
        delay: object = retry_after_ms
        if not (isinstance(delay, int | float) and delay >= 0):
            raise ValueError(f"`retry_after_ms` must be a number of ms, at least 0; got {delay!r}")
        self.retry_after_ms = math.ceil(min(delay, RETRY_AFTER_MS_MAX))
        super().__init__(self.retry_after_ms)

    def __str__(self) -> str:
        return f"the provider asks for a pause of {self.retry_after_ms / 1_000:g} s"
