"""Decides which takes and adds can run side by side, without I/O.

A take does not read its key. Its answer only sets a *bound* on what is *available*, which is the
committed value minus the holds of other flows: at least N for a success, and less than N for a
refusal. Every bound must stay true however the running entries end. A step therefore waits if its
own answer depends on them, or if it could make one of their bounds untrue.

This is O'Neil's escrow method (ACM TODS 11.4, 1986), with bounds for refusals too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from typing import Final, Protocol

import msgspec

from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.handler_state.quantities import AMOUNT_MAX

Amounts = dict[str, int]
# A lower bound that any quantity meets. It only keeps writers away from the key.
UNBOUNDED: Final = -AMOUNT_MAX - 1


class Use(Enum):
    """What a step does to a quantity, as far as that can delay others."""

    TAKE = auto()
    ADD = auto()
    REFUSAL = auto()


KeyUse = tuple[str, Use]


class Stake(msgspec.Struct, frozen=True, gc=False):
    """What some steps may do to quantities, and what their answers rely on."""

    # The lowest and highest net change after any of the steps. Both have the same keys, and are one
    # object if they come from a single run. Undone steps do not count towards the lowest.
    lowest: Amounts
    highest: Amounts
    # Before the first of the steps, at least this much must be available, for their successes.
    least: Amounts
    # And less than this much must be available, for their refusals.
    below: Amounts

    def __contains__(self, key: str) -> bool:
        return key in self.lowest or key in self.least or key in self.below

    @property
    def all_keys(self) -> Amounts:
        """The keys in their order, as a dictionary whose values mean nothing."""
        return {**self.lowest, **self.least, **self.below}

    def joined(self, later: Stake, net: Amounts) -> Stake:
        """Add the stake of later steps, which have begun at this net change."""
        if self is NO_STAKE or later is NO_STAKE:
            return later if self is NO_STAKE else self
        joined = Stake({**self.lowest}, {**self.highest}, {**self.least}, {**self.below})
        # The later changes come on top of `net`. The later bounds held after `net`, so it is
        # subtracted from them. Of two values for a key, the more extreme one counts.
        merges = (
            (joined.lowest, later.lowest, +1, min),
            (joined.highest, later.highest, +1, max),
            (joined.least, later.least, -1, max),
            (joined.below, later.below, -1, min),
        )
        for amounts, later_amounts, sign_of_net, more_extreme in merges:
            for key, amount in later_amounts.items():
                shifted = amount if amount == UNBOUNDED else amount + sign_of_net * net.get(key, 0)
                amounts[key] = more_extreme(shifted, amounts.get(key, shifted))
        return joined


NO_STAKE: Final = Stake({}, {}, {}, {})


class Stakeholder(Protocol):
    transaction: str


class Escrow[E: Stakeholder]:
    """The stakes of a service's running entries, by key. `value` reads a committed quantity.

    Attributes:
        changers: the entries that take or add, each with what it may take beyond its hold.
        reserved: the sum of those amounts.
        floors: what must remain, for each entry's bounds, if everybody takes all that they may.
            A changer without a floor here has the floor 0. That is so for an *ordinary* stake,
            which only takes, has no hold, and relies on no more than it takes.
        ceilings: what must not be reached, for each entry's refusals, if all adds commit.
    """

    def __init__(self, holds: Holds, value: Callable[[str], int]) -> None:
        self._holds = holds
        self._value = value
        self.changers: dict[str, dict[E, int]] = {}
        self.reserved: Amounts = {}
        self.floors: dict[str, dict[E, int]] = {}
        self.ceilings: dict[str, dict[E, int]] = {}
        self._adders: dict[str, dict[E, int]] = {}
        # By how much each entry's hold may shrink when its part ends.
        self._returners: dict[str, dict[E, int]] = {}

    def enter(self, entry: E, stake: Stake) -> None:
        changers = self.changers
        reserved = self.reserved
        least = stake.least
        has_hold = entry.transaction in self._holds.executions
        is_ordinary = not (has_hold or stake.below) and len(least) == len(stake.lowest)
        for key, lowest in stake.lowest.items():
            amount = -lowest
            is_ordinary = is_ordinary and lowest < 0 and least.get(key) == amount
            if not is_ordinary:
                amount = self._beyond_hold(entry, stake, key)
            if key in changers:
                changers[key][entry] = amount
                reserved[key] += amount
            else:
                changers[key] = {entry: amount}
                reserved[key] = amount
        has_one_net_change = stake.highest is stake.lowest
        if not (is_ordinary and has_one_net_change):
            for key in stake.all_keys:
                self._enter_bounds(entry, stake, key)

    def leave(self, entry: E, stake: Stake) -> None:
        changers = self.changers
        reserved = self.reserved
        for key in stake.lowest:
            if len(changers[key]) == 1:
                del changers[key], reserved[key]
            else:
                reserved[key] -= changers[key].pop(entry)
        for index in filter(None, (self.floors, self.ceilings, self._adders, self._returners)):
            for key in index.keys() & stake.all_keys.keys():
                index[key].pop(entry, None)
                if not index[key]:
                    del index[key]

    def low(self, key: str, entry: E) -> int:
        """Return what is available to an entry if the others take all that they may."""
        own = self.changers[key].get(entry, 0) if key in self.changers else 0
        return self._available(key, entry) - self.reserved.get(key, 0) + own

    def high(self, key: str, entry: E) -> int:
        """Return what is available to an entry if the others only add and shrink their holds."""
        return self._with_adds(key, entry) + _of_others(self._returners.get(key, {}), entry)

    def is_outdated(self, entry: E, stake: Stake) -> bool:
        """Whether one of a waiter's takes would get another answer if it ran again."""
        return any(
            least != UNBOUNDED and self.high(key, entry) < least
            for key, least in stake.least.items()
        ) or any(self.high(key, entry) >= below for key, below in stake.below.items())

    def awaited(self, entry: E, stake: Stake) -> Iterator[KeyUse]:
        """Yield the uses by other entries that must end before this stake can be granted."""
        for key in stake.all_keys:
            if any(self.rivals(entry, [(key, Use.TAKE)])):
                least = stake.least.get(key, UNBOUNDED)
                if least != UNBOUNDED and self.low(key, entry) < least:
                    yield key, Use.TAKE
                    if self._available(key, entry) < least:
                        yield key, Use.ADD
                elif self._breaks_floor(entry, stake, key):
                    yield key, Use.TAKE
            if key in self.ceilings and self._breaks_ceiling(entry, stake, key):
                yield key, Use.REFUSAL

    def rivals(self, entry: E, uses: Iterable[KeyUse]) -> Iterator[E]:
        """Yield the other entries that may be behind these uses; for each, the latest first."""
        for key, use in uses:
            indexes = (self.ceilings,) if use is Use.REFUSAL else (self.changers, self.floors)
            for index in indexes:
                yield from (other for other in reversed(index.get(key, {})) if other is not entry)

    def uses(self, entry: E, stake: Stake) -> Iterator[KeyUse]:
        for key in stake.all_keys:
            if stake.least.get(key, UNBOUNDED) != UNBOUNDED or self._beyond_hold(entry, stake, key):
                yield key, Use.TAKE
            if stake.highest.get(key, 0) > 0:
                yield key, Use.ADD
            if key in stake.below:
                yield key, Use.REFUSAL

    def _enter_bounds(self, entry: E, stake: Stake, key: str) -> None:
        held = self._held(entry, key)
        added = max(stake.highest.get(key, 0), 0)
        if added:
            self._adders.setdefault(key, {})[entry] = added
        if held:
            # If the steps do not change the key, their part may give up the whole hold.
            highest = stake.highest.get(key, -held)
            returned = held + min(highest, 0)
            if returned > 0:
                self._returners.setdefault(key, {})[entry] = returned
        if key in stake.below:
            self.ceilings.setdefault(key, {})[entry] = stake.below[key] - held + added
        if (floor := stake.least.get(key, UNBOUNDED)) != UNBOUNDED:
            floor -= held + self._beyond_hold(entry, stake, key)
        is_changer = key in stake.lowest
        needs_floor = (floor != 0) if is_changer else (key in stake.least)
        if needs_floor:
            self.floors.setdefault(key, {})[entry] = floor

    def _breaks_floor(self, entry: E, stake: Stake, key: str) -> bool:
        changers = self.changers.get(key, {})
        floors = self.floors.get(key, {})
        if (amount := self._beyond_hold(entry, stake, key)) <= changers.get(entry, 0):
            return False
        left = self.low(key, entry) - self._held(entry, key) - amount
        # An unlisted changer has the floor 0, which only a negative remainder can break.
        candidates = floors | changers if left < 0 else floors
        their_floors = (floors.get(other, 0) for other in candidates if other is not entry)
        return any(floor != UNBOUNDED and left < floor for floor in their_floors)

    def _breaks_ceiling(self, entry: E, stake: Stake, key: str) -> bool:
        if (added := stake.highest.get(key, 0)) <= self._adders.get(key, {}).get(entry, 0):
            return False
        # A refusal does not rely on holds, which may end at any time.
        most = self._with_adds(key, entry) - self._held(entry, key) + added
        return any(
            most >= limit for other, limit in self.ceilings[key].items() if other is not entry
        )

    def _with_adds(self, key: str, entry: E) -> int:
        return self._available(key, entry) + _of_others(self._adders.get(key, {}), entry)

    def _available(self, key: str, entry: E) -> int:
        return self._value(key) - self._holds.taken.get(key, 0) + self._held(entry, key)

    def _beyond_hold(self, entry: E, stake: Stake, key: str) -> int:
        return max(-stake.lowest.get(key, 0) - self._held(entry, key), 0)

    def _held(self, entry: E, key: str) -> int:
        holders = self._holds.changers.get(key)
        return holders.get(entry.transaction, 0) if holders else 0


def _of_others[E: Stakeholder](amounts: dict[E, int], entry: E) -> int:
    return sum(amounts.values()) - amounts.get(entry, 0)
