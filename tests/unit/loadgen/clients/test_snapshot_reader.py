"""The snapshot reader records what it sees, retries unreadable databases, and reports its death."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest

from raytx.errors import DefiniteError, ErrorCode
from raytx.loadgen.clients.history import HistoryWriter, read_history
from raytx.loadgen.clients.snapshot_reader import HELD, SnapshotWatcher
from raytx.storage.engines import place_at
from unit.waiting import WAIT_S

ROW = SimpleNamespace(
    transaction="t", operation="reserve", request={"order_id": "o", "lines": [["A", 2], ["A", 1]]}
)


class Snapshot:
    def __init__(self, failure=None):
        self.failure = failure
        self.closed = False

    def held(self):
        if self.failure is not None:
            raise self.failure
        return iter([ROW])

    def state(self):
        return {"order/o": "RESERVED", "sku/A": [5, 3, 0, 0, 5]}

    def close(self):
        self.closed = True


class Inventory:
    """Opens the scripted snapshots in turn, then signals that all were read."""

    def __init__(self, *snapshots):
        self.snapshots = list(snapshots)
        self.all_seen = threading.Event()

    def reader(self, snapshot):
        snapshot.close()
        if not self.snapshots:
            self.all_seen.set()
            raise DefiniteError(ErrorCode.STORE_REFUSED, "not just now")
        return self.snapshots.pop(0)


@pytest.fixture(autouse=True)
def _stores(tmp_path):
    place_at(tmp_path).create_stores(["inventory"])


def watch(tmp_path, service):
    app = SimpleNamespace(by_service={"inventory": service})
    with (
        HistoryWriter(tmp_path / "h", "reader") as history,
        SnapshotWatcher(tmp_path, app, history, pause_s=0.001),
    ):
        assert service.all_seen.wait(WAIT_S)
    return read_history([tmp_path / "h"])


def test_holds_are_recorded_and_every_snapshot_is_released(tmp_path):
    snapshots = [Snapshot(), Snapshot()]
    history = watch(tmp_path, Inventory(*snapshots))
    assert len(history.reads) == 2
    for read in history.reads:
        assert read.service == "inventory"
        assert read.held == {"t": {"A": 3}}
        assert read.phases == {"o": HELD}
        assert read.books == {
            "A": {"on_hand": 5, "held": 3, "sold": 0, "returned": 0, "received": 5}
        }
    assert all(one.closed for one in snapshots)


def stumbling(tmp_path, history):
    app = SimpleNamespace(
        by_service={"inventory": Inventory(Snapshot(failure=ValueError("damaged")))}
    )
    return SnapshotWatcher(tmp_path, app, history, pause_s=0.001)


def test_a_reader_that_fails_reports_its_error(tmp_path):
    with (
        HistoryWriter(tmp_path / "h", "reader") as history,
        pytest.raises(ValueError, match="damaged"),
        stumbling(tmp_path, history) as watcher,
    ):
        watcher._thread.join(WAIT_S)


def test_an_error_of_the_run_itself_is_not_hidden(tmp_path):
    with HistoryWriter(tmp_path / "h", "reader") as history:
        watcher = stumbling(tmp_path, history).__enter__()
        watcher._thread.join(WAIT_S)
        # The run's own error propagates, because `__exit__` does not suppress it.
        watcher.__exit__(KeyError, KeyError("the run's own"), None)
    assert isinstance(watcher._failure, ValueError)
