"""Fails each database sync in turn and then cuts the power; no checkpoint may lose data.

While a reader is open, a checkpoint copies only part of the log and syncs nothing. If a later
checkpoint fails, the kernel marks those pages clean, and they survive only in the write-ahead log.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import random
from typing import TYPE_CHECKING, Any

import apsw
import pytest

from chaos.disk_story import FOLD_PAGES, Lives, LostError, log_story, states_of, store_story
from raytx.storage.sqlite.checkpoint import WriteAheadLog
from raytx.storage.sqlite.disk import REAL_FILES, WAL_PAGES
from raytx.testing.disk.simulated_disk import Crashed, SimulatedFiles
from unit.storage.disk_bench import TEMPLATE

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

    from chaos.disk_story import State, Story
    from raytx.testing.disk.simulated_disk import SimulatedDisk

STEPS = 30
STORIES = {"log": log_story(3, STEPS), "service": store_story(3, STEPS)}
STATES = {name: states_of(story) for name, story in STORIES.items()}
SYNCS = 8
SEEDS = 6
SQLITE_DEFAULT_PAGES = 1_000


class Reader:
    """A process that holds an old snapshot for several steps; only a power loss stops it."""

    def __init__(self, disk: SimulatedDisk, path: Path, seed: int) -> None:
        self._disk = disk
        self._path = path
        self._draw = random.Random(f"reader {seed}")
        self._connection: sqlite3.Connection | None = None

    def step(self) -> None:
        if self._connection is None and self._draw.random() < 0.5:
            self._connection = self._disk.reader(self._path)
            self._connection.execute("BEGIN")
            self._connection.execute("SELECT count(*) FROM meta").fetchone()
        elif self._connection is not None and self._draw.random() < 0.4:
            self.end()

    def end(self) -> None:
        connection = self._connection
        self._connection = None
        with contextlib.suppress(Crashed):
            if connection is not None:
                connection.close()


def fail_a_checkpoint(
    story: Story, states: list[State], disk: SimulatedDisk, seed: int, number: int, *, reads: bool
) -> bool:
    """Fail one sync of the database, lose power some steps later, and check what is stored.

    Returns:
        Whether the run reached that sync.

    Raises:
        LostError: something that was acknowledged is lost, or the file is damaged.
    """
    lives = Lives(story, states, disk)
    disk.fail("sync", errno.EIO, path=story.path.name, after=number, applied=False)
    reader = Reader(disk, story.path, seed)
    left = 3 * seed % 11 + 1

    def after_step() -> None:
        nonlocal left
        if reads:
            reader.step()
        if disk.crashes.get("sync_EIO") and left:
            left -= 1
            disk.drop_clean_pages()
            if not left:
                disk.power_loss()

    lives.after_step = after_step
    lives.run()
    reader.end()
    check_image(disk, story.path)
    return "sync_EIO" in disk.crashes


def check_image(disk: SimulatedDisk, path: Path) -> None:
    connection = disk.files.connect(path, "ro")
    found = connection.execute("PRAGMA integrity_check").fetchall()
    connection.close()
    if found != [("ok",)]:
        raise LostError(f"{disk!r}: {found[0]}")


def fail_every_checkpoint(name: str, place: Path, *, reads: bool) -> int:
    """Fail every sync in turn; returns how many there were."""
    failed = 0
    for seed, number in itertools.product(range(SEEDS), range(SYNCS)):
        disk = TEMPLATE.fork(f"{seed}/{number}")
        disk.shared_memory = place
        failed += fail_a_checkpoint(STORIES[name], STATES[name], disk, seed, number, reads=reads)
    return failed


def real_automatic_pages(place: Path) -> int:
    """The page count at which a real connection checkpoints automatically; 0 means never."""
    path = place / "real.sqlite"
    path.touch()
    with contextlib.closing(REAL_FILES.connect(path, "rw")) as connection:
        return connection.execute("PRAGMA wal_autocheckpoint").fetchone()[0]


def checkpoint_automatically(monkeypatch: pytest.MonkeyPatch, real_pages: int) -> None:
    """Emulate `wal_autocheckpoint` on simulated connections, scaled to the short logs.

    The pragma itself does not work here, because APSW raises sync errors that SQLite ignores.
    """
    connect = SimulatedFiles.connect

    def after_commit(connection: apsw.Connection, _name: str, pages: int) -> int:
        if 0 < real_pages * FOLD_PAGES <= pages * WAL_PAGES:
            with contextlib.suppress(apsw.Error):
                connection.wal_checkpoint()
        return apsw.SQLITE_OK

    def connect_with_hook(*arguments: Any) -> Any:
        simulated: Any = connect(*arguments)
        simulated._connection.set_wal_hook(after_commit)
        return simulated

    monkeypatch.setattr(SimulatedFiles, "connect", connect_with_hook)


@pytest.mark.parametrize("reads", [True, False], ids=["beside a reader", "alone"])
@pytest.mark.parametrize("name", list(STORIES))
def test_a_failed_checkpoint_and_a_power_loss_lose_nothing(
    name: str, reads: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint_automatically(monkeypatch, real_automatic_pages(tmp_path))
    assert fail_every_checkpoint(name, tmp_path, reads=reads) > 4 * SEEDS


def test_the_check_fails_if_automatic_checkpoints_are_enabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint_automatically(monkeypatch, SQLITE_DEFAULT_PAGES)
    with pytest.raises(LostError):
        fail_every_checkpoint("log", tmp_path, reads=True)


def test_the_check_fails_if_a_checkpoint_failure_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = WriteAheadLog.checkpoint

    def ignoring(log: WriteAheadLog) -> None:
        with contextlib.suppress(Exception):
            checkpoint(log)

    monkeypatch.setattr(WriteAheadLog, "checkpoint", ignoring)
    with pytest.raises(LostError):
        fail_every_checkpoint("log", tmp_path, reads=True)
