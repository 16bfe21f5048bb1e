"""Which retries come early, because the outage that they were waiting out has ended.

Backoff keeps retries sparse while a service or its provider is down, but then makes work wait for
up to a minute after it is back. So the first success after an outage brings the retries forward.
"""

from typing import Final

from raytx.shared_policy.failure_codes import OUTAGES
from raytx.wire.messages import Kind, Reply

# Failures count as an outage once this long has passed without a success.
OUTAGE_MS_MIN: Final = 1_000
# An order's retries come early only this often, because its failures may concern it alone.
EARLY_EVERY_MS: Final = 60_000
# The early retries are this far apart, so that they do not overwhelm a provider that has just
# recovered.
EARLY_GAP_MS: Final = 5


def ends_with_outage(reply: Reply) -> bool:
    """Whether the pause after this failed attempt may end when the service recovers.

    A provider sets the pauses of its rate limit, and those of a locking step also settle conflicts.
    """
    is_locking_prepare = reply.execution != 0 and reply.kind is Kind.PREPARE
    is_outage = reply.is_passing_error or reply.code in OUTAGES
    return is_outage and not (reply.is_set_aside or is_locking_prepare)
