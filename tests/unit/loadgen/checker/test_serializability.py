"""Runs both checkers end to end, from a history file and stores to their verdicts."""

from __future__ import annotations

import copy

import pytest

from raytx.checkers.serial_replay import QueryAnswer
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.serializability import check_lists
from raytx.loadgen.clients.history import HistoryWriter, SnapshotRead, read_history
from raytx.wire.records import Decided
from unit.loadgen.checker.good_run import good_run

APPEND = {"operations": [{"round": 0, "service": "left", "key": "x", "value": 1}]}
READ = {"operations": [{"round": 0, "service": "left", "key": "x", "value": None}]}


def read(history, key, values):
    history.ok(history.invoke(key, data=READ), key, {"left_0": {"lists": [values]}})


def anomaly_in(*paths):
    report = CheckReport()
    check_lists(read_history(paths), report)
    return report.findings[Invariant.ACYCLIC].first.text if report.findings else ""


@pytest.mark.parametrize(("values", "text"), [([1], ""), ([], "lost write")])
def test_a_read_must_see_every_commit_that_was_reported_before_it(tmp_path, values, text):
    with HistoryWriter(tmp_path / "h", "driver") as history:
        history.ok(history.invoke("a", data=APPEND), "a", {})
        read(history, "b", values)
    assert anomaly_in(tmp_path / "h").partition(":")[0] == text


def test_a_transaction_begins_at_its_first_submit_even_if_the_driver_was_killed(tmp_path):
    killed = HistoryWriter(tmp_path / "1", "driver-1")
    killed.invoke("a", data=APPEND)
    with HistoryWriter(tmp_path / "2", "driver-2") as history:
        read(history, "b", [1])
        history.ok(history.invoke("a", data=APPEND), "a", {})
    assert anomaly_in(tmp_path / "1", tmp_path / "2") == ""
    assert "real-time order" in anomaly_in(tmp_path / "2")
    killed.close()


@pytest.mark.parametrize("transaction", ["aborted", ""])
def test_a_snapshot_must_not_show_a_failed_append(tmp_path, transaction):
    with HistoryWriter(tmp_path / "h", "driver") as history:
        history.fail(history.invoke("a", data=APPEND), "CODE", transaction)
        history.snapshot(0, 9, [QueryAnswer("left", "read", {"keys": ["x"]}, {"lists": [[1]]})])
    assert "G1a, aborted read: snapshot 1" in anomaly_in(tmp_path / "h")


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return good_run(tmp_path_factory.mktemp("run") / "data")


@pytest.mark.parametrize(
    ("on_hand", "reserved", "fits"), [(6, 0, True), (8, 0, False), (6, 2, False)]
)
def test_a_snapshot_of_the_ordinary_shop_shows_only_commits(original, on_hand, reserved, fits):
    run = copy.deepcopy(original)
    sequence = run.log.stored[run.log.of(Decided, run.id_of["k-1"])].sequence
    stock = {"on_hand": on_hand, "reserved": reserved, "available": on_hand - reserved}
    answers = [QueryAnswer("inventory", "stock", {"sku": "85123A"}, stock)]
    run.history.snapshots.append(SnapshotRead(0, 0, began_us=0, sequence=sequence, answers=answers))
    report = run.check()
    assert set(report.findings) == (set() if fits else {Invariant.SERIAL})
    assert report.counts["serial_snapshots"] == 1
    assert report.counts["serial_replays"] == 1
