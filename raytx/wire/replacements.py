"""The names of the steps that a rerun sends in place of earlier ones.

A step's name is part of its idempotency key, so the replacement of `charge` is `charge.r1`, and the
next one is `charge.r2`. Flows and callers know all of them as `charge`. No name that a user gives
contains a dot.
"""

from collections.abc import Container

from raytx.wire.messages import Wire


class Replacement(Wire, frozen=True):
    """Says that the stages from `first_stage` up to the one with this field no longer count."""

    first_stage: int
    # Whether the calls had got no answer, as in an outage of their provider.
    was_unanswered: bool = False
    # The service whose database caused the rerun with a serialization failure, or "".
    stale_at: str = ""


def unused_name(name: str, replaced: Container[str]) -> str:
    """Return the name under which to send a step, given the names of the replaced steps."""
    found = name
    count = 0
    while found in replaced:
        count += 1
        found = f"{name}.r{count}"
    return found


def plain_name(name: str) -> str:
    """Return the name by which flows and callers know a step."""
    return name.partition(".r")[0]
