"""The reruns without which transactions would not be serializable.

They apply to every order alike, so the protocol itself detects their causes. Their number has no
limit, but each may replace a call; see `calls`. A rerun may be more cautious than the previous run:

- `Caution.ALONE`: the services store its votes, and run it on no other order's pending writes.
- `Caution.STRICT`: its results can no longer change at all.
"""

from typing import Final

from raytx.orchestrator.core.policy.verdicts import Rerun, RuleName
from raytx.wire.messages import Caution

# A service has changed a vote, and the later steps cannot be corrected without sending them again.
CHANGED_VOTE: Final = Rerun(RuleName.CHANGED_VOTE)
# A locking step has failed without a vote. Its service may still run it, so this run cannot commit.
FAILED_LOCKING_STEP: Final = Rerun(RuleName.FAILED_LOCKING_STEP)
# A service's own database has dropped the order's open transaction, as after a conflict or a crash.
LOST_DATABASE_TRANSACTION: Final = Rerun(RuleName.LOST_DATABASE_TRANSACTION)
# The app's code has failed on results that may show only a part of another transaction.
MISLED_CODE: Final = Rerun(RuleName.MISLED_CODE, Caution.STRICT)
# The order cannot go on with votes that are only in memory, or that rest on undecided orders.
NEEDS_STORED_VOTES: Final = Rerun(RuleName.NEEDS_STORED_VOTES, Caution.ALONE)

# After this many reruns, an order becomes STRICT, so that it ends even on a very busy key.
RESTARTS_BEFORE_STRICT = 8


def caution_after(asked: Caution, current: Caution, restarts: int, *, revisits: bool) -> Caution:
    """Return the caution of a rerun. `revisits` says whether two steps have used one service."""
    # An order that returns to a service usually writes a key that it has read there. With shared
    # locks, all such orders would keep changing each other's results.
    if (restarts and revisits) or restarts + 1 >= RESTARTS_BEFORE_STRICT:
        return Caution.STRICT
    return max(asked, current)
