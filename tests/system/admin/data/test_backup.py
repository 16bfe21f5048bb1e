"""A backup of a busy shop is a consistent snapshot, from which a deployment can continue.

The real log and services run in one process. The shop sells something between any two of the
backup's read statements.
"""

from __future__ import annotations

import errno
import json
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raytx.actors.shop import app
from raytx.admin.audit.auditor import AuditReport, audit
from raytx.admin.data import backup
from raytx.admin.data.backup import MARKER, back_up, unfinished_backups
from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite import snapshots
from raytx.storage.sqlite.database import open_reader
from unit.actors.shop.shop_in_process import Shop, order

BOOKS = {
    "stock": [{"sku": "85123A", "quantity": 1_000}],
    "accounts": [{"account": "c-1", "amount_minor": 1_000_000}],
}
# The services at which an order can be stopped. With "", the order runs to its end.
PLACES = ("inventory", "payment", "shipping", "notification", "")


class Sales:
    """Sells something on every call, and leaves some orders open."""

    def __init__(self, data: Path) -> None:
        self.shop = Shop(data)
        self.shop.submit("books", "open_books", BOOKS)
        self.orders = 0

    def sell(self) -> None:
        self.orders += 1
        self.shop.submit(
            f"k-{self.orders}",
            "place_order",
            order(self.orders),
            until=PLACES[self.orders % len(PLACES)],
        )


@pytest.fixture
def sales(tmp_path: Path) -> Iterator[Sales]:
    made = Sales(tmp_path / "data")
    yield made
    made.shop.close()


@pytest.fixture
def sell_between(sales: Sales, monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Make a sale before each of the first few statements of the next backup."""
    left = [0]

    def traced(_statement: str) -> None:
        if left[0]:
            left[0] -= 1
            sales.sell()

    def opened(*arguments):
        connection = open_reader(*arguments)
        connection.set_trace_callback(traced)
        return connection

    monkeypatch.setattr(snapshots, "open_reader", opened)
    return lambda times: left.__setitem__(0, times)


def nothing(_name: str, _done: int, _total: int) -> None:
    """Report no progress."""


def copied(sales: Sales, to: Path) -> AuditReport:
    back_up(DataDirectory(sales.shop.path), to, nothing)
    return audit(to, app)


def test_every_backup_of_a_running_shop_passes_the_audit(
    sales: Sales, sell_between, tmp_path: Path
) -> None:
    for times in range(1, 40, 3):
        sell_between(times)
        report = copied(sales, tmp_path / f"copy-{times}")
        assert report.ok, report
        assert report.open + report.committed == sales.orders


def test_a_backup_without_a_common_point_in_time_fails_the_audit(
    sales: Sales, sell_between, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "_align", lambda _: None)
    sell_between(40)
    report = copied(sales, tmp_path / "copy")
    assert not report.ok


def test_a_deployment_continues_from_a_backup(sales: Sales, tmp_path: Path) -> None:
    for _ in range(10):
        sales.sell()
    made = back_up(DataDirectory(sales.shop.path), tmp_path / "copy", nothing)
    assert made.transactions == 11
    assert made.open == 8
    sales.sell()
    restored = Shop(tmp_path / "copy", incarnation="shard-b")
    assert restored.submit("k-1", "place_order", order(1)) is not None
    restored.now_ms += 60_000
    for _ in range(100):
        restored.run(restored.core.tick(restored.now_ms))
        restored.now_ms += 1_000
    restored.close()
    report = audit(tmp_path / "copy", app)
    assert report.ok is True
    assert report.open == 0


def test_a_backup_is_private_and_describes_itself(sales: Sales, tmp_path: Path) -> None:
    (sales.shop.path / "next_sample").write_text("7")
    (sales.shop.path / "console.token").write_text("secret")
    to = tmp_path / "copy"
    to.mkdir(mode=0o755)
    made = back_up(DataDirectory(sales.shop.path), to, nothing)
    assert json.loads((to / MARKER).read_bytes())["transactions"] == made.transactions == 1
    assert sorted(path.name for path in to.iterdir()) == [
        "backup.json",
        "created.json",
        "lock",
        "log",
        "next_sample",
        "services",
    ]
    modes = {
        path.name: stat.S_IMODE(path.stat().st_mode)
        for path in (to, *to.rglob("*"))
        if path.name != "next_sample"
    }
    assert set(modes.values()) == {0o600, 0o700}
    assert list(tmp_path.glob("*.unfinished-*")) == []


def test_a_backup_records_how_far_webhooks_had_been_delivered(
    sales: Sales, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = DataDirectory(sales.shop.path).webhooks_path
    sent.write_text("before")
    take = backup._take_moment

    def send_more(*arguments):
        sent.write_text("later")
        return take(*arguments)

    monkeypatch.setattr(backup, "_take_moment", send_more)
    back_up(DataDirectory(sales.shop.path), tmp_path / "copy", nothing)
    assert DataDirectory(tmp_path / "copy").webhooks_path.read_text() == "before"


def refusal(sales: Sales, to: Path) -> str:
    before = sorted(to.parent.iterdir()) if to.parent.is_dir() else []
    with pytest.raises(DefiniteError) as caught:
        back_up(DataDirectory(sales.shop.path), to, nothing)
    assert caught.value.code == ErrorCode.DATA_DIR
    assert (sorted(to.parent.iterdir()) if to.parent.is_dir() else []) == before
    return caught.value.message


def test_an_unusable_backup_location_is_refused(
    sales: Sales, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = tmp_path / "full"
    full.mkdir()
    (full / "file").touch()
    (tmp_path / "link").symlink_to(sales.shop.path)
    assert "not empty" in refusal(sales, full)
    assert "is a file" in refusal(sales, full / "file")
    assert "create it first" in refusal(sales, tmp_path / "missing" / "copy")
    assert "is inside the data directory" in refusal(sales, sales.shop.path)
    assert "is inside the data directory" in refusal(sales, tmp_path / "link" / "copy")
    with monkeypatch.context() as disk:
        disk.setattr(Path, "is_mount", lambda _: True)
        assert "is mounted there" in refusal(sales, tmp_path / "copy")
    monkeypatch.setattr(backup, "unsafe_file_system", lambda _: "nfs4")
    assert "is on nfs4" in refusal(sales, tmp_path / "copy")


def test_a_backup_that_fails_leaves_nothing(
    sales: Sales, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as disk:
        disk.setattr(type(backup.REAL_FILES), "free_bytes", lambda *_: 1 << 20)
        assert "1 MiB free" in refusal(sales, tmp_path / "copy")

    def failing(**_: object) -> None:
        raise OSError(errno.EACCES, "Permission denied")

    with monkeypatch.context() as disk:
        disk.setattr(backup.tempfile, "mkdtemp", failing)
        assert f"{tmp_path} cannot be written: Permission" in refusal(sales, tmp_path / "copy")

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        back_up(DataDirectory(sales.shop.path), tmp_path / "copy", interrupted)
    assert unfinished_backups(tmp_path) == []
    assert [path.name for path in tmp_path.iterdir()] == ["data"]
    # The shop is unaffected by the failed backup.
    sales.sell()
    assert copied(sales, tmp_path / "copy").ok
