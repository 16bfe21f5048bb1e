"""Lock rows, range scans and paging through open rows behave the same on every engine."""

from __future__ import annotations

from contextlib import closing
from itertools import product

import pytest

from conformance.engines import START_MS, TEXTS
from needs import on_postgres
from raytx.storage.tables import OPEN_STATES, ServiceChanges, is_whole_lock, lock_row
from raytx.wire.ids import make_id

pytestmark = pytest.mark.parametrize("name", ["memory", "sqlite", on_postgres("postgres")])
IDS = [make_id(START_MS, 0, 1, number) for number in range(4)]
# Includes characters on both sides of the surrogate range, and the highest code point.
KEYS = [*TEXTS, "", "\ud7ff", "\ud7ffa", "\ue000", "a\U0010ffff", "a\U0010ffffb", "\U0010ffff", "b"]


def commit(tables, **changes) -> None:
    tables.begin()
    tables.write(ServiceChanges(**changes))
    tables.commit()


def test_lock_rows_are_written_replaced_and_deleted(engine, name) -> None:
    one = engine(name)
    first = lock_row(IDS[0], "é\0", 1, 0, b"")
    second = lock_row(IDS[0], "B", 1, 1, b"\0\xff")
    other = lock_row(IDS[1], "a", (1 << 63) - 1, 0, b"x" * (4 << 20))
    newer = lock_row(IDS[0], "B", 2, 0, b"new")
    with closing(one.open_service()) as tables:
        commit(tables, locked=[other, first, second])
        assert tables.lock_rows() == [second, first, other]
        commit(tables, locked=[newer], unlocked=[first[:2], (IDS[3], "never")])
        tables.begin()
        tables.write(ServiceChanges(locked=[first], unlocked=[other[:2]]))
        tables.rollback()
    with closing(one.open_service()) as tables:
        assert tables.lock_rows() == [newer, other]
        assert tables.lock_rows([IDS[0], IDS[2]]) == [newer]
        assert tables.lock_rows([]) == []
        assert all(map(is_whole_lock, tables.lock_rows()))
        damaged = [(*newer[:at], "x", *newer[at + 1 :]) for at in range(len(newer))]
        assert not any(map(is_whole_lock, damaged))


@pytest.mark.parametrize("first", [b"", b"short", b"long" * 9_000], ids=len)
@pytest.mark.parametrize("second", [b"", b"brief", b"vast" * 9_000], ids=len)
def test_an_answer_keeps_a_request_and_a_replacement_changes_it(engine, name, first, second):
    txn = IDS[0]
    asked = (txn, "a", "pay", 5, b"print", first, b"", "", "", 1, 7, 0, 11)
    answer = (1, b"result", "NO", "why", 2, 8, 9, 12)
    other = (txn, "a", "book", 0, b"other", second, b"", "", "", 3, 7, 0, 13)
    with closing(engine(name).open_service()) as tables:
        commit(tables, new=[asked])
        commit(tables, answered=[(*answer, txn, "a")])
        assert tables.ledger_rows([txn]) == [(txn, "a", "pay", 1, b"print", first, *answer[1:])]
        commit(tables, replaced=[other])
        assert tables.ledger_rows([txn]) == [other]


def test_a_scan_returns_keys_in_python_sort_order(engine, name) -> None:
    with closing(engine(name).open_service()) as tables:
        commit(tables, values=[(key, key.encode(), 7) for key in [*KEYS, "a gone"]])
        commit(tables, deleted=[("a gone",), ("never",)], values=[("a", b"a", 7)])
        for prefix, after, limit in product(KEYS, [None, "", "a", "a\0", "\uffff"], [2, 1 << 70]):
            expected = [
                (key, key.encode(), 7)
                for key in sorted(KEYS)
                if key.startswith(prefix) and (after is None or key > after)
            ]
            assert tables.scan(prefix, after, limit, reverse=False) == expected[:limit], (
                prefix,
                after,
            )
            expected = [
                (key, key.encode(), 7)
                for key in sorted(KEYS, reverse=True)
                if key.startswith(prefix) and (after is None or key < after)
            ]
            assert tables.scan(prefix, after, limit, reverse=True) == expected[:limit], (
                prefix,
                after,
            )


def test_open_rows_are_read_in_pages(engine, name) -> None:
    rows = [
        (txn, step, "take", number % 6, b"", b"", b"", "", "", 1, 0, 0, 0)
        for number, (txn, step) in enumerate(product(IDS, TEXTS))
    ]
    with closing(engine(name).open_service()) as tables:
        commit(tables, new=rows)
        found = tables.open_keys(limit=3)
        while page := tables.open_keys(found[-1], 3):
            assert len(page) <= 3
            found += page
        assert found == tables.open_keys()
    assert found == sorted(row[:2] for row in rows if row[3] in OPEN_STATES)
