"""The replay of a ledger whose requests are plain values."""

from types import SimpleNamespace

import pytest

from raytx import LedgerRow
from raytx.loadgen.checker.replay import check_replay
from raytx.loadgen.checker.report import CheckReport
from system.loadgen.plain_values import app


def row(number, operation, state, request, finished_ms=2):
    return LedgerRow(
        f"t-{number}", "step", operation, state, request, None, "", "", 1, 1, finished_ms
    )


ROWS = [
    row(1, "name", "COMMITTED", "ann"),
    row(2, "note", "DONE", None),
    # A rollback that came before its prepare.
    row(3, "name", "ROLLED_BACK", None, finished_ms=1),
]


@pytest.mark.parametrize(
    ("state", "violations"),
    [({"ann": "kept", "notes": 1}, 0), ({"ann": "held", "notes": 1}, 1), ({}, 2)],
)
def test_a_state_must_follow_from_every_row_but_the_tombstones(state, violations):
    ledger = SimpleNamespace(
        rows=lambda: ROWS, rows_of=lambda _: ROWS, state=lambda: state, purged=lambda: False
    )
    report = CheckReport()
    check_replay(app, {"tallies": ledger}, 100, report)
    assert report.violations == violations
