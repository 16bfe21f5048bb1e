"""Who is waiting for an order, and thus how much harm an abort would do.

A caller can submit an aborted order again, and prefers a quick answer. Nobody would submit started
work again, so that is parked instead of aborted wherever a later try may succeed.
"""

from enum import Enum, auto
from typing import Final

import msgspec

from raytx.wire.records import Begun
from raytx.wire.subflows import RunsAs, runs_as


class OrderKind(Enum):
    # A client has submitted it, and it has not waited for a timer or an event.
    SUBMITTED = auto()
    # A client has submitted it, and it has since woken from a wait of its own.
    WOKEN = auto()
    # It has no caller: a flow, a schedule or a client has started it, or submitted it for a later
    # time. It keeps this kind after a wait. Any flow has this kind while a pivot protects it.
    STARTED = auto()


ONLY_STARTED: Final = frozenset({OrderKind.STARTED})
WOKEN_OR_STARTED: Final = ONLY_STARTED | {OrderKind.WOKEN}
RUN_AS_STARTED: Final = (RunsAs.STARTED, RunsAs.STARTED_AND_WOKEN)
RUN_AS_WOKEN: Final = (RunsAs.WOKEN, RunsAs.WOKEN_LATE, RunsAs.STARTED_AND_WOKEN)


class Standing(msgspec.Struct, frozen=True, gc=False):
    kind: OrderKind
    # Whether a failover or restore may have lost the order's decision. No rule then spares the
    # order because of its kind, but an abort parks it for an operator instead; see `loss_rules`.
    is_in_doubt: bool = False
    # Whether the order is a subflow's child, and if so its `do`; see `subflows`.
    is_child: bool = False
    is_do: bool = False
    # Whether the app has set `deadline_ms` on this `do`, which then ends each try.
    is_timed: bool = False
    # Whether this child, for which no caller is waiting, waits even for sleeping or parked holders.
    outwaits_holders: bool = False
    # Whether the order has made a call that cannot be undone; see `pivots`.
    is_protected: bool = False

    @property
    def has_caller(self) -> bool:
        return self.kind is not OrderKind.STARTED

    @property
    def is_started(self) -> bool:
        """Whether the rules spare the order as started work. They spare none that is in doubt."""
        return self.is_among(ONLY_STARTED)

    @property
    def outwaits_queues(self) -> bool:
        """Whether it waits for rate limits and turns beyond its deadline.

        An order in doubt cannot abort, so its deadline would only park it again.
        """
        return self.is_in_doubt or self.kind is OrderKind.STARTED

    @property
    def gives_up_on_holders(self) -> bool:
        return self.has_caller and not self.outwaits_holders

    def is_among(self, kinds: frozenset[OrderKind]) -> bool:
        """Whether a rule that spares these kinds spares this order."""
        return self.kind in kinds and not self.is_in_doubt


def standing_of_child(
    begun: Begun, *, has_woken: bool, is_in_doubt: bool, has_own_deadline: bool
) -> Standing:
    kind = kind_of(begun, has_woken=has_woken)
    inherited = runs_as(begun)
    if not (inherited and begun.called_by):
        return Standing(kind, is_in_doubt)
    is_do = not begun.called_by.is_undo
    is_started = inherited in RUN_AS_STARTED
    return Standing(
        OrderKind.STARTED if is_started else kind,
        is_in_doubt,
        is_child=True,
        is_do=is_do,
        is_timed=is_do and has_own_deadline,
        outwaits_holders=(is_started or inherited == RunsAs.WOKEN_LATE) and not is_in_doubt,
    )


def kind_of(begun: Begun, *, has_woken: bool) -> OrderKind:
    if begun.origin is not None or begun.start_ms:
        return OrderKind.STARTED
    return OrderKind.WOKEN if has_woken else OrderKind.SUBMITTED
