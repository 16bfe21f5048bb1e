"""The check that a locking step waits only for a reason that the manual gives."""

from collections import Counter
from unittest.mock import patch

import pytest

from raytx.actors.runtime.handler_state.state import encode_quantity
from raytx.actors.runtime.locking.keys_used import KeysUsed
from raytx.actors.runtime.steps.locks import Entry, LockTable, net_of
from raytx.actors.runtime.steps.work import Work
from raytx.wire.messages import Command, Kind, LockTerms, LockWait, Reply, Status
from simulation.engine.observers.needless_waits import NeedlessWait, WaitCheck
from simulation.planted import assert_found


def _with_everybody(locks, entry, _needs):
    return {one: "any" for one in locks.entries.values() if one.rows and one is not entry}


def _without_a_wakeup(locks, entry, remove=LockTable.remove):
    behind = remove(locks, entry)
    locks.has_freed = bool(behind)
    return behind


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "why"),
    [
        (LockTable, "conflicts", _with_everybody, NeedlessWait.NO_CONFLICT),
        (LockTable, "remove", _without_a_wakeup, NeedlessWait.NO_CONFLICT),
        (KeysUsed, "add", lambda *_: False, NeedlessWait.FITS),
        (Entry, "may_follow", lambda *_: False, NeedlessWait.COULD_FOLLOW),
    ],
)
def test_a_planted_wait_is_found(owner, name, wrong, why) -> None:
    assert_found(patch.object(owner, name, wrong), why)


def _holding_every_change(locks, hold):
    net = net_of(hold.earlier)
    taken = {key: sum(abs(one.deltas.get(key, 0)) for one in hold.earlier) for key in net.deltas}
    locks.holds.add(hold.row.transaction, hold.execution, net.writes, taken)


def test_a_hold_that_is_too_large_is_found() -> None:
    assert_found(patch.object(LockTable, "add_hold", _holding_every_change), "but a serial run")


def _ten(_key: str) -> bytes:
    return encode_quantity(10)


def _take(check: WaitCheck, txn: str, amount: int, status: Status, held: int = 0) -> None:
    command = Command(
        txn,
        "take",
        Kind.PREPARE,
        attempt=1,
        epoch=1,
        operation="take",
        execution=2,
        locks=LockTerms(held=held),
    )
    check.arrived(command)
    check.footprint(txn).asks.add(("tea", amount, 0))
    check.ran(command, Counter(tea=amount), Counter(), _ten)
    reply = Reply(
        txn, "take", Kind.PREPARE, attempt=1, status=status, ticket=1, lock=LockWait("tea", "first")
    )
    check.replied(Work(command, "shard"), reply)


@pytest.mark.parametrize(
    ("held", "waiters", "why"),
    [
        (0, [6], NeedlessWait.FITS),
        (0, [7], None),
        (0, [10], None),
        (0, [11], NeedlessWait.CANNOT_FIT),
        (0, [11, 6], NeedlessWait.FITS),
        (1, [6], NeedlessWait.FITS),
        (1, [7], NeedlessWait.CANNOT_FIT),
    ],
)
def test_a_take_may_wait_only_if_the_running_take_of_four_in_ten_matters(held, waiters, why):
    check = WaitCheck({}, {}, ())
    _take(check, "first", 4, Status.YES, held)
    for amount in waiters:
        _take(check, str(amount), amount, Status.WORKING)
    assert dict(check.needless(_ten, {"tea": {"first": 4 * held}})).get(str(waiters[-1])) is why


@pytest.mark.parametrize(("held", "why"), [(2, NeedlessWait.NO_CONFLICT), (3, None)])
def test_a_hold_ends_only_the_locks_of_its_own_execution(held, why):
    check = WaitCheck({}, {}, ())
    _take(check, "first", 4, Status.YES)
    _take(check, "second", 7, Status.WORKING)
    late = Command(
        "first",
        "take",
        Kind.ROLLBACK,
        attempt=0,
        epoch=1,
        operation="",
        execution=1,
        locks=LockTerms(held=held),
    )
    check.replied(
        Work(late, ""), Reply("first", "take", Kind.ROLLBACK, attempt=0, status=Status.ACK)
    )
    assert dict(check.needless(_ten, {})).get("second") is why
