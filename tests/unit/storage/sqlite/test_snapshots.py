"""Snapshots of several databases show one moment, even while their owners keep writing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.sqlite import snapshots
from raytx.storage.sqlite.database import OwnedDatabase, create_database, open_reader
from raytx.storage.sqlite.snapshots import QuerySnapshot, take_snapshots

NAMES = ("first", "second", "third")


class Chain:
    """Three databases that count in turn, so a later one is never ahead of an earlier one."""

    def __init__(self, folder: Path) -> None:
        self.paths = [folder / f"{name}.sqlite" for name in NAMES]
        for path in self.paths:
            create_database(path, "CREATE TABLE items (number INTEGER PRIMARY KEY);", "shop")
        self.owners = [OwnedDatabase(path, "shop", "run", reserved_bytes=0) for path in self.paths]
        self.steps = 0

    def step(self) -> None:
        """Commit in the next database."""
        number, place = divmod(self.steps, len(self.owners))
        owner = self.owners[place]
        owner.begin()
        owner.connection.execute("INSERT INTO items VALUES (?)", (number,))
        owner.commit()
        self.steps += 1

    def close(self) -> None:
        for owner in self.owners:
            owner.close()


@pytest.fixture
def chain(tmp_path: Path) -> Iterator[Chain]:
    made = Chain(tmp_path)
    yield made
    made.close()


@pytest.fixture
def write_between(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[], None], int], None]:
    """Commit a write before each of the first few statements of the snapshots."""

    def begin(write: Callable[[], None], times: int) -> None:
        left = [times]

        def traced(_statement: str) -> None:
            if left[0]:
                left[0] -= 1
                write()

        def opened(*arguments):
            connection = open_reader(*arguments)
            connection.set_trace_callback(traced)
            return connection

        monkeypatch.setattr(snapshots, "open_reader", opened)

    return begin


def counts(taken: list[QuerySnapshot], folder: Path) -> list[int]:
    """Copy the snapshots, and count the items in each copy."""
    found = []
    for snapshot in taken:
        copy = folder / f"{snapshot.path.name}.copy"
        snapshot.copy(copy, lambda _: None)
        snapshot.close()
        owner = OwnedDatabase(copy, "shop", "later", reserved_bytes=0)
        found.append(owner.connection.execute("SELECT COUNT(*) FROM items").fetchone()[0])
        owner.close()
    return found


def are_of_one_moment(found: list[int]) -> bool:
    return sorted(found, reverse=True) == found and found[0] - found[-1] <= 1


@pytest.mark.parametrize("times", [1, 2, 3, 7, 50])
def test_snapshots_show_one_moment_while_others_write(
    chain: Chain, tmp_path: Path, write_between, times: int
) -> None:
    write_between(chain.step, times)
    taken = take_snapshots(chain.paths)
    for _ in range(10):
        chain.step()
    found = counts(taken, tmp_path)
    assert are_of_one_moment(found)
    assert sum(found) == times


def test_snapshots_without_a_common_point_in_time_are_inconsistent(
    chain: Chain, tmp_path: Path, write_between, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "_align", lambda _: None)
    write_between(chain.step, 50)
    assert not are_of_one_moment(counts(take_snapshots(chain.paths), tmp_path))


def test_a_snapshot_is_refused_if_the_databases_never_stop_changing(
    chain: Chain, write_between, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "ALIGN_S_MAX", 0.05)
    write_between(chain.step, 1_000_000)
    with pytest.raises(DefiniteError, match="written continuously") as caught:
        take_snapshots(chain.paths)
    assert caught.value.code == ErrorCode.OVERLOADED


def test_a_file_that_was_replaced_is_refused(
    chain: Chain, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path / "other"
    other.write_bytes(b"")
    monkeypatch.setattr(snapshots, "_align", lambda _: other.replace(chain.paths[1]))
    with pytest.raises(DefiniteError, match="was just replaced"):
        take_snapshots(chain.paths)
