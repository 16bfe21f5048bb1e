# ruff: noqa: T201 - a command prints
"""Flip each byte of a small log and service store, truncate them, and check the detection.

    python tests/chaos/flip_bytes.py [--every 1] [--seed 1] [--of "log killed"]

It damages the database, the write-ahead log and the high-water mark, both after a kill and after a
clean shutdown. The acknowledged data is known, so each case falls into one class:

- refused: the owner refuses to open the database.
- verified: it opens, and the verification or the audit reports the damage.
- beside: records, rows and values are correct, but other data (counters, epochs, columns for lists)
  has changed undetected.
- harmless: nothing differs.
- silent: a record, an outcome, a row or a value is missing or changed, and nothing reports it.
- raw: an error that does not say that the database is damaged.

Prints one JSON object; the exit code is 0 if no damage was silent or raw.
"""

from __future__ import annotations

import argparse
import json
import random
import sqlite3
import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.storage.tables import StoreError

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from chaos.disk_story import State, Story, log_story, state_of, store_story
from raytx.errors import RaytxError
from unit.storage.disk_bench import TEMPLATE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raytx.testing.disk.simulated_disk import SimulatedDisk

STEPS = 6
STORIES = {"log": log_story, "service": store_story}
# Columns of a log's transactions: id, key, begun by, state, decided by, ended by.
_OUTCOME = (0, 1, 8, 9, 10, 17)
CLASSES = ("refused", "verified", "beside", "harmless", "silent", "raw")
BAD = frozenset({"silent", "raw"})


class Subject(NamedTuple):
    """A store that no process has open.

    Attributes:
        files: contents by path.
        state: the store's expected contents.
    """

    name: str
    story: Story
    files: dict[str, bytes]
    state: State


def subjects(seed: int) -> Iterator[Subject]:
    """Return the log and the service store, each after a kill and after a clean shutdown."""
    for kind, tell in STORIES.items():
        for end in ("killed", "closed"):
            story = tell(seed, STEPS, 0)
            disk = TEMPLATE.fork(seed)
            store = story.open(disk)
            for step in story.steps:
                step(store)
            state = state_of(store)
            store.close() if end == "closed" else disk.process_kill(story.path)
            files = {
                path: content
                for path, content in disk.contents().items()
                if path.startswith(str(story.path))
            }
            yield Subject(f"{kind} {end}", story, files, state)


def damages(subject: Subject, every: int, draw: random.Random) -> Iterator[tuple[str, str, bytes]]:
    """Every way to damage each file: its path, the kind of damage, and the damaged content."""
    for path, content in subject.files.items():
        part = path.removeprefix(str(subject.story.path)).lstrip(".-") or "database"
        for at in range(draw.randrange(every), len(content), every):
            flipped = content[at] ^ (1 << draw.randrange(8))
            yield path, f"{part} flipped", content[:at] + bytes([flipped]) + content[at + 1 :]
            yield path, f"{part} cut", content[:at]


def judge(subject: Subject, path: str, damaged: bytes) -> str:
    """Classify one case of damage."""
    disk = TEMPLATE.fork(0)
    for name, content in {**subject.files, path: damaged}.items():
        disk.store(name, content)
    try:
        store = subject.story.open(disk)
        state = state_of(store)
        store.close()
    except RaytxError, sqlite3.Error, StoreError:
        return "refused"
    except Exception as error:  # noqa: BLE001 - any other error is of the class "raw"
        print(f"raw: {subject.name}, {path}: {type(error).__name__}: {error}", file=sys.stderr)
        return "raw"
    if state == subject.state:
        return "harmless"
    if whole(state, subject.state):
        return "beside" if not found(subject, disk) else "verified"
    return "verified" if found(subject, disk) else "silent"


def found(subject: Subject, disk: SimulatedDisk) -> bool:
    """Whether the log's verification, or the checksums of a service's store, show the damage."""
    try:
        return bool(subject.story.check(disk))
    except RaytxError, sqlite3.Error, StoreError, ValueError:
        return True


def whole(state: State, expected: State) -> bool:
    """Whether all acknowledged records and outcomes, or rows and values, are right."""
    if "records" in expected:
        return _rows(state, "records") == _rows(expected, "records") and _outcomes(
            state
        ) == _outcomes(expected)
    return _rows(state, "ledger") == _rows(expected, "ledger") and _rows(state, "state") == _rows(
        expected, "state"
    )


def _rows(state: State, table: str) -> list[tuple[Any, ...]]:
    return state.get(table, [])


def _outcomes(state: State) -> list[tuple[Any, ...]]:
    return sorted(
        (tuple(row[column] for column in _OUTCOME) for row in _rows(state, "transactions")),
        key=repr,
    )


def place_of(content: bytes, damaged: bytes) -> str:
    """Describe the location of the damage."""
    if len(damaged) < len(content):
        return f"cut to {len(damaged)} bytes"
    at = next(
        number
        for number, (one, other) in enumerate(zip(content, damaged, strict=True))
        if one != other
    )
    context = content[max(at - 20, 0) : at + 20]
    return f"byte {at}: {content[at]:#04x} became {damaged[at]:#04x}, in {context!r}"


def sweep(
    every: int, seed: int, of: str = ""
) -> tuple[dict[str, dict[str, Counter[str]]], list[str]]:
    """Damage all files of one or all subjects; returns the classes, and the bad cases."""
    counted: dict[str, dict[str, Counter[str]]] = {}
    bad = []
    for subject in subjects(seed):
        if of not in ("", subject.name):
            continue
        draw = random.Random(f"flip {seed} {subject.name}")
        kinds = counted.setdefault(subject.name, {})
        for number, (path, kind, damaged) in enumerate(damages(subject, every, draw)):
            judged = judge(subject, path, damaged)
            kinds.setdefault(kind, Counter())[judged] += 1
            if judged in BAD:
                bad.append(
                    f"{judged}: {subject.name}, {kind}, damage {number}: "
                    f"{place_of(subject.files[path], damaged)}"
                )
        print(
            f"{subject.name}: {sum(sum(classes.values()) for classes in kinds.values()):,} damages",
            file=sys.stderr,
        )
    return counted, bad


def main() -> int:
    """Run the command; returns the exit code."""
    parser = argparse.ArgumentParser(description="every byte of a log and a store flipped and cut")
    parser.add_argument("--every", type=int, default=1, help="every so manieth byte only")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--of",
        default="",
        choices=[f"{kind} {end}" for kind in STORIES for end in ("killed", "closed")],
    )
    given = parser.parse_args()
    counted, bad = sweep(given.every, given.seed, given.of)
    print(
        json.dumps(
            {
                "damages": sum(
                    sum(c.values()) for kinds in counted.values() for c in kinds.values()
                ),
                "by_store": counted,
                "bad": len(bad),
                "first": bad[:20],
            }
        )
    )
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
