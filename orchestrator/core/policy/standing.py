"""Who is waiting for an order, and thus how much harm an abort would do.

A caller can submit an aborted order again, and prefers a quick answer. Nobody would submit started
or delayed work again, so that is parked instead of aborted wherever a later try may succeed.
"""

from enum import Enum, auto
from typing import Final

import msgspec

from raytx.orchestrator.wire.records import Begun


class OrderKind(Enum):
    # A client has submitted it, and it has not waited for a timer or an event.
    SUBMITTED = auto()
    # A client has submitted it, and it has since woken from a wait of its own.
    WOKEN = auto()
    # Another flow or a schedule has started it. It keeps this kind after a wait.
    STARTED = auto()
    # A client has submitted it for a later time. It keeps this kind after a wait.
    DELAYED = auto()


# The kinds that have no caller.
UNATTENDED: Final = frozenset({OrderKind.STARTED, OrderKind.DELAYED})
# These also include the flows that may have been running for weeks.
LONG_LIVED: Final = UNATTENDED | {OrderKind.WOKEN}


class Standing(msgspec.Struct, frozen=True, gc=False):
    kind: OrderKind
    # Whether a failover or restore may have lost the order's decision. No rule then spares the
    # order because of its kind, but an abort parks it for an operator instead; see `loss_rules`.
    is_in_doubt: bool = False

    @property
    def has_caller(self) -> bool:
        return self.kind not in UNATTENDED

    @property
    def is_patient(self) -> bool:
        """Whether the order outlasts its deadline, outages and other flows' holds."""
        return self.is_among(UNATTENDED)

    def is_among(self, kinds: frozenset[OrderKind]) -> bool:
        """Whether a rule that spares these kinds spares this order."""
        return self.kind in kinds and not self.is_in_doubt


def kind_of(begun: Begun, *, has_woken: bool) -> OrderKind:
    if begun.origin is not None:
        return OrderKind.STARTED
    if begun.start_ms:
        return OrderKind.DELAYED
    return OrderKind.WOKEN if has_woken else OrderKind.SUBMITTED
