"""Which keys a waiter claims, and whom its claims keep away."""

from __future__ import annotations

import pytest

from raytx.actors.runtime.locking.claims import LONG_WAIT_MS, SETBACKS_MIN, Claims
from raytx.actors.runtime.steps.escrow import NO_STAKE
from raytx.actors.runtime.steps.locks import Blocker, Entry, LockSet, LockTable
from raytx.wire.messages import Caution


def locks(text: str) -> LockSet:
    """A lower-case letter reads its key, an upper-case one inserts it, and "*" scans a to c."""
    writes = {key.lower(): b"1" for key in text if key.isupper()}
    reads = dict.fromkeys(filter(str.islower, text))
    ranges = (("a", "d"),) if "*" in text else ()
    return LockSet(reads, writes, writes, ranges)


def entry(**fields) -> Entry:
    fields = {"caution": Caution.NONE, "works": [None], "since_ms": 1_000} | fields
    return Entry(
        transaction="", execution=1, order="", age=(0, "", ""), peer="", ticket=1, **fields
    )


def kept_from(needs: str, tries: str, held: str = "", holder=None, **fields) -> str:
    """Return those of `tries` that a waiter keeps away, which is itself blocked at key a."""
    claims = Claims(LockTable(lambda _: None), 1_000)
    waiter = entry(needs=locks(needs), **fields)
    claims.add(waiter, waiter.needs, Blocker("a", entry(**holder or {})))
    found = {one: claims.blocker(entry(granted=locks(held)), locks(one), NO_STAKE) for one in tries}
    for one, blocker in found.items():
        assert blocker in (None, Blocker("a" if one == "*" else one.lower(), waiter))
    return "".join(one for one in tries if found[one])


@pytest.mark.parametrize(
    ("needs", "held", "kept"),
    [
        ("Ab", "", "aAB*"),
        ("ab", "", "AB"),
        ("a*", "", "ABC"),
        ("Ab", "a", "B*"),
        ("Ab", "AB*", ""),
        ("a*", "B", "A"),
    ],
)
def test_a_claim_keeps_away_those_that_the_waiter_is_not_waiting_for(needs, held, kept) -> None:
    assert kept_from(needs, "aAbBcCD*", held) == kept


@pytest.mark.parametrize(
    ("fields", "is_patient"),
    [
        ({"since_ms": 1_001 - LONG_WAIT_MS}, False),
        ({"since_ms": 1_000 - LONG_WAIT_MS}, True),
        ({"holder": {"caution": Caution.ALONE}}, True),
        ({"holder": {"is_patient": True}}, True),
        ({"caution": Caution.ALONE, "setbacks": SETBACKS_MIN - 1}, True),
        ({"caution": Caution.ALONE, "setbacks": SETBACKS_MIN}, False),
        ({"caution": Caution.ALONE, "works": [None, None]}, False),
    ],
)
def test_a_waiter_that_may_wait_long_claims_only_the_key_that_blocks_it(fields, is_patient) -> None:
    kept = [kept_from(needs, "aAB", **fields) for needs in ("AB", "aB")]
    assert kept == (["aA", "A"] if is_patient else ["aAB", "AB"])
