"""A refused deploy lists every obstacle, and a reload waits for those that pass."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from raytx.deploy.check import check_process
from raytx.deploy.check.check_process import Checker, release_of
from raytx.deploy.check.obstacles import ending_soon
from raytx.deploy.reloads.reload import check_reload
from raytx.errors import DefiniteError, ErrorCode
from raytx.wire.records import Decided, Decision, Ended, Parked
from system.deploy.check.hostel_releases import APP, DEARER, RENAMED, WITH_FEE, Hostel
from system.deploy.check.hostel_releases import hostel as hostel

FAILING_MIGRATION = (
    'name = "till"',
    'name = "till"\n    def fail(k, v): 1 / 0\n    state_migrations = [fail]',
)
WRITES = ("        return Receipt.model", "        state['k'] = 1\n        return Receipt.model")


def checker_of(hostel: Hostel) -> closing[Checker]:
    release = release_of(hostel.place.path, APP, None)
    return closing(Checker(hostel.place, release, [str(hostel.folder)]))


def files_of(hostel: Hostel) -> dict:
    files = (path for path in hostel.place.path.rglob("*") if path.is_file())
    return {one: one.read_bytes() for one in files if not one.name.endswith(("-shm", "-wal"))}


def test_the_check_lists_each_kind_of_obstacle_once_and_changes_nothing(hostel: Hostel) -> None:
    first, *_ = hostel.run("waits-1", "waits-2", "waits-3", edits=(WRITES,))
    before = files_of(hostel)
    hostel.load(RENAMED, WITH_FEE, FAILING_MIGRATION)
    with pytest.raises(DefiniteError) as caught:
        check_reload(hostel.place)
    heading, steps, migration = caught.value.message.splitlines()
    assert heading.startswith("2 obstacles")
    assert f"{first} (and 2 more)" in steps
    assert all(one in steps for one in ("'pay' was removed", "'fee' was added", "a new version"))
    assert "ZeroDivisionError" in migration

    hostel.load(("a reviewer", "the manager"))
    assert check_reload(hostel.place, working_dir=str(hostel.folder)).is_changed
    assert files_of(hostel) == before


def test_only_new_and_failing_transactions_are_checked_again(hostel: Hostel) -> None:
    hostel.run("waits-1")
    noted = hostel.folder / "checked"
    charge = "def charge(context):\n"
    notes = f"{charge}    print(context.input.guest, file=open({str(noted)!r}, 'a'), flush=True)\n"
    edits = (charge, notes), ("50 *", "(60 if context.input.guest == 'waits-2' else 50) *")
    hostel.load(*edits)
    with checker_of(hostel) as checker:
        assert checker.latest_obstacles() == []
        (second,) = hostel.run("waits-2")
        for _ in range(2):
            noted.unlink()
            assert [list(one.transactions) for one in checker.latest_obstacles()] == [[second]]
            assert set(noted.read_text().split()) == {"waits-2"}


def test_a_transaction_that_ends_in_time_is_no_obstacle(hostel: Hostel) -> None:
    ends, parked = hostel.run("waits-1", "waits-2")
    hostel.append(Parked(parked, "review", ErrorCode.SERVICE_ERROR, "it fails", at_ms=1))
    assert ending_soon(hostel.place, [ends, parked], (time.time() + 60) * 1_000) == {ends}
    hostel.load(DEARER)

    def end() -> None:
        hostel.append(
            Decided(ends, Decision.ABORT, at_ms=1, code=ErrorCode.CANCELLED), Ended(ends, 2)
        )

    with checker_of(hostel) as checker:
        found = checker.obstacles()
        assert {txn for one in found for txn in one.transactions} == {ends, parked}
        left = checker.wait_out(found, time.monotonic() + 60, end)
    assert [list(one.transactions) for one in left] == [[parked]]


def test_a_reload_rejects_code_that_crashes_the_check(hostel: Hostel, monkeypatch) -> None:
    monkeypatch.setattr(check_process, "SKIPPED_MAX", 1)
    ids = hostel.run("waits-1", "waits-2")
    hostel.load(("50 *", "__import__('os')._exit(1) *"))
    with checker_of(hostel) as checker:
        # The transactions that the first check did not reach must not count as passed.
        for _ in range(2):
            (obstacle,) = checker.latest_obstacles()
            assert obstacle.transactions == ids
            assert "hangs or crashes" in obstacle.message


def test_the_fields_of_a_named_tuple_cannot_move_in_values_of_release_0_3(hostel, monkeypatch):
    def with_fields(names: str) -> tuple[str, str]:
        kind = f"__import__('collections').namedtuple('Route', {names!r}, defaults=[0])"
        return "    guest: str\n", f"    guest: str\n    route: {kind} = (1, 2)\n"

    monkeypatch.setattr("raytx.values.codec.layouts_of", lambda _: {})
    hostel.run("waits-1", edits=(with_fields("payer payee"),))
    assert "Route had the fields (payer, payee)" in hostel.refusal(with_fields("payee payer"))
    hostel.check(with_fields("payer payee fee"))
