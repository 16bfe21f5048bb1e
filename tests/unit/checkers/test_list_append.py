"""The black-box check names each anomaly of a broken history, and accepts every serial one."""

from __future__ import annotations

import math
import random
from collections import defaultdict

import pytest

from raytx.checkers.anomalies import Anomaly
from raytx.checkers.list_append import (
    Append,
    Observed,
    Read,
    check_appends,
    make_transaction,
    operations_of,
)


def txn(name, text, committed=True, began=0, ended=math.inf):
    """`x+1` appends 1 to x, and `x=12` reads x as [1, 2]."""
    operations = [
        Append(word[0], int(word[2:])) if word[1] == "+" else Read(word[0], [*map(int, word[2:])])
        for word in text.split()
    ]
    return Observed(name, operations, committed, began, ended)


BROKEN = [
    (Anomaly.G0, [txn("a", "x+1 y+1"), txn("b", "x+2 y+2"), txn("r", "x=12"), txn("s", "y=21")]),
    (Anomaly.G1A, [txn("a", "x+1", committed=False), txn("b", "x=1")]),
    (Anomaly.G1B, [txn("a", "x+1 x+2"), txn("b", "x=1"), txn("c", "x=12")]),
    (Anomaly.G1B, [txn("a", "x+1 x+2"), txn("b", "x=1")]),
    (Anomaly.G1C, [txn("a", "x+1 y=2"), txn("b", "y+2 x=1")]),
    (Anomaly.LOST_UPDATE, [txn("a", "x= x+1"), txn("b", "x= x+2"), txn("r", "x=12")]),
    (Anomaly.G_SINGLE, [txn("a", "x+1 y+1"), txn("b", "x=1 y=")]),
    (Anomaly.G_SINGLE, [txn("a", "x+1"), txn("b", "x= x=1")]),
    (Anomaly.G_SINGLE, [txn("a", "x+1 y+1", committed=None), txn("b", "x=1 y=")]),
    (Anomaly.G2, [txn("a", "y= x+1"), txn("b", "x= y+1")]),
    (Anomaly.REAL_TIME, [txn("a", "x+1", ended=1), txn("b", "x=", began=2), txn("c", "x=1")]),
    (Anomaly.REAL_TIME, [txn("a", "x+1", ended=1), txn("b", "x+2", began=2), txn("r", "x=21")]),
    (Anomaly.REAL_TIME, [txn("a", "x+1", None), txn("b", "x=1", ended=1), txn("c", "x=", began=2)]),
    (Anomaly.LOST_WRITE, [txn("a", "x+1", ended=1), txn("b", "x+2"), txn("r", "x=2", began=2)]),
    (Anomaly.GARBAGE, [txn("r", "x=7")]),
    (Anomaly.GARBAGE, [txn("a", "x+1"), txn("r", "x=11")]),
    (Anomaly.DIVERGED, [txn("a", "x+1"), txn("b", "x+2"), txn("r", "x=12"), txn("s", "x=2")]),
    (Anomaly.INTERNAL, [txn("a", "x+1 x=")]),
    (Anomaly.INTERNAL, [txn("a", "x=1 x+1")]),
    (Anomaly.INTERNAL, [txn("a", "x+1 x+2"), txn("r", "x=21")]),
]


@pytest.mark.parametrize(("anomaly", "history"), BROKEN)
def test_an_anomaly_is_found_and_named(anomaly, history):
    assert anomaly in {found.anomaly for found in check_appends(history)}


@pytest.mark.parametrize(
    "history",
    [
        [],
        [txn("a", "x+1", committed=None), txn("b", "x=", began=9)],
        [txn("a", "x+1", committed=None), txn("b", "x=1")],
        [txn("a", "x+1", committed=False, ended=1), txn("b", "x=", began=2)],
        # The transactions overlap, so either order is allowed.
        [txn("a", "x+1", ended=2), txn("b", "x=", began=2), txn("c", "x=1")],
        # No read reveals the order of these appends.
        [txn("a", "x+1 y+1"), txn("b", "x+2 y+2")],
    ],
)
def test_any_result_that_is_consistent_with_unknown_outcomes_is_accepted(history):
    assert check_appends(history) == []


def test_the_report_of_a_stale_read_lists_only_real_transactions():
    history = [txn("a", "x+1", ended=1), txn("z", "z=", ended=2), txn("b", "x=", began=3)]
    (found,) = check_appends([*history, txn("c", "x=1")])
    assert sorted(found.names) == ["a", "b"]


@pytest.mark.parametrize("seed", range(5))
def test_a_serial_run_of_the_workload_is_clean_until_one_read_is_stale(seed):
    draw = random.Random(seed)
    lists = defaultdict(list)
    history = []
    for number in range(200):
        data = make_transaction(number, seed=seed)
        results = defaultdict(lambda: {"lists": []})
        commits = draw.random() < 0.9
        is_known = draw.random() < 0.9
        applied = data["operations"] if commits else ()
        for one in applied:
            if one["value"] is None:
                results[f"{one['service']}_{one['round']}"]["lists"].append([*lists[one["key"]]])
            else:
                lists[one["key"]].append(one["value"])
        times = number - draw.random() * 9, number + draw.random() * 9
        operations = operations_of(data, results if is_known else {})
        history.append(Observed(f"t{number}", operations, commits if is_known else None, *times))
    draw.shuffle(history)
    assert check_appends(history) == []
    key = max(lists, key=lambda key: len(lists[key]))
    assert check_appends([*history, Observed("late", [Read(key, [])], committed=True, began=300)])
