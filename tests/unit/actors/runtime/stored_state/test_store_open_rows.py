"""The count of open rows is correct even if rounds run between its pages."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from raytx.actors.runtime.stored_state.store import OpenRows

KEYS = [(f"{number:02}", step) for number in range(20) for step in "ab"]


@pytest.mark.parametrize("seed", range(20))
def test_the_count_of_open_rows_matches_the_ledger(seed: int) -> None:
    draw = Random(seed)
    rows = OpenRows()

    def some(count: int) -> dict:
        return {
            key: SimpleNamespace(is_open=draw.random() < 0.7) for key in draw.sample(KEYS, count)
        }

    ledger = some(25)
    for _ in range(20):
        this_round = some(5)
        rows.count += rows.change(this_round, ledger)
        ledger |= this_round
        open_keys = sorted(key for key, row in ledger.items() if row.is_open)
        if rows.counted_to is not None:
            rows.add_page([key for key in open_keys if key > rows.counted_to][:3], 3)
    assert rows.count == len(open_keys)
    assert rows.counted_to is None
