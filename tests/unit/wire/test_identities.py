"""Repeated work keeps its identity, and different work never shares one."""

from msgspec.structs import replace

from raytx.wire.identities import (
    child_identity,
    child_mark,
    key_mark,
    keyed_identity,
    service_identity,
    tick_identity,
)
from raytx.wire.ids import began_ms_of, is_id, make_id
from raytx.wire.sends import StartStep

PARENT = make_id(5_000, 1, 1, 1)
OTHER = make_id(5_000, 1, 1, 2)
START = StartStep("fee/ann", "fee", b"")


def test_the_derivation_never_changes():
    assert tick_identity("deployment", "nightly", 5_000) == "0000000013888c383a5a3141e599ae4f"
    assert child_identity(PARENT, PARENT, START) == "0000000013886c8e152165aed079be9b"
    assert service_identity("deployment", "stock") == "c667e77a19e7095af90a0dde9beaefdc"


def test_a_child_has_its_ancestors_digits_and_the_mark_of_its_key_under_any_parent():
    mark = key_mark("deployment", START.key)
    for parent, digits in (PARENT, "0000000013880000"), ("e" * 32, "e" * 16):
        identity = keyed_identity(child_identity(OTHER, parent, START), "deployment", START.key)
        assert (identity, child_mark(f"{identity}-charge")) == (digits + mark, mark)


def test_different_work_has_different_identities():
    changes = [{}, {"key": "fee/bob"}, {"flow": "refund"}, {"earlier_starts": 1}]
    found = [
        child_identity(one, one, replace(START, **c)) for one in (PARENT, OTHER) for c in changes
    ]
    found += [tick_identity(*one) for one in [("a", "bc", 1), ("ab", "c", 1), ("a", "bc", 2)]]
    assert len(set(found)) == len(found)
    assert all(map(is_id, found))


def test_a_repeated_parent_may_put_its_new_id_into_a_key_and_choose_another_time():
    tick = tick_identity("deployment", "nightly", 4_000)
    first = child_identity(PARENT, tick, StartStep(f"fee/{PARENT}", "fee", b"1", at_ms=6_000))
    assert child_identity(OTHER, tick, StartStep(f"fee/{OTHER}", "fee", b"2", at_ms=7_000)) == first
    assert began_ms_of(first) == 4_000
