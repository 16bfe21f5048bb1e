"""Positions in the change feed, which stay unambiguous after a failover or restore.

Once commits are lost, new records reuse their sequence numbers. Every opening of the log therefore
begins a *branch* with a random name, and a position names both a record's sequence and its branch.
This needs no detection of the loss, so it also covers data that was copied by other tools.

A restored log knows nothing of the branches that began after its backup. A name therefore also says
when and where its branch began, which shows how much of the log the branch had.

A position stays valid after any number of restarts, and after `raytx copy`.
"""

import re
import time
from bisect import bisect_left
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.limits import ECHO_CHARS_MAX, clipped
from raytx.storage.log_rows import BRANCHES, expired_commit
from raytx.storage.tables import LogChanges, LogTables, StoreSnapshot

# The branch of the records that earlier releases wrote.
_UNNAMED: Final = "0"
_POSITION: Final = re.compile(r"([0-9]{1,18})(?:-([0-9a-f]{1,32}))?")
# A random part, the time in Unix ms, and `Branch.after`. Release 0.2.0 wrote only the random part.
_NAME: Final = re.compile(r".{8}(.{11})(.+)")


class Branch(NamedTuple):
    """The records that one opening of the log wrote, which follow the sequence `after`."""

    after: int
    name: str


class FeedPosition(NamedTuple):
    """A record's sequence and branch. The branch is "" if only the sequence is known."""

    sequence: int
    branch: str

    def __str__(self) -> str:
        # The width is fixed, so that the texts sort like the sequences.
        return f"{self.sequence:016d}-{self.branch}" if self.branch else str(self.sequence)


def parse_position(given: object) -> FeedPosition | None:
    """Parse the argument `after`, which is None for the oldest commit; raise E_INVALID_INPUT."""
    if given is None:
        return None
    if found := _POSITION.fullmatch(str(given) if type(given) in (int, str) else ""):
        return FeedPosition(int(found[1]), found[2] or "")
    raise invalid_input(
        "after: must be the position of a change or of an export, or 'now', or be left out to "
        f"begin with the oldest commit; got {clipped(repr(given), ECHO_CHARS_MAX)}",
        "after",
    )


def expired_error(position: FeedPosition, oldest: FeedPosition) -> DefiniteError:
    return DefiniteError(
        ErrorCode.POSITION_EXPIRED,
        f"after: commits that follow {position} have expired; the oldest position is {oldest}",
    )


class Positions:
    """The positions of one snapshot of the log."""

    def __init__(self, log: StoreSnapshot) -> None:
        self._branches = _decode(log.meta.get(BRANCHES), log.damaged)
        self._last: int = log.meta["last_record"]
        self.oldest = self.at(expired_commit(log.meta.get))

    def at(self, sequence: int) -> FeedPosition:
        index = bisect_left(self._branches, (sequence,))
        return FeedPosition(sequence, self._branches[index - 1].name if index else _UNNAMED)

    def check(self, position: FeedPosition) -> None:
        """Raise unless the log has every commit after a position, and the same ones before it."""
        if position.sequence < self.oldest.sequence:
            raise expired_error(position, self.oldest)
        branch = self.at(position.sequence).branch
        if position.sequence > self._last or position.branch not in ("", branch):
            raise DefiniteError(
                ErrorCode.POSITION_LOST,
                f"after: the log does not have {position}{self._fork_of(position)}",
            )

    def _fork_of(self, position: FeedPosition) -> str:
        names = [_UNNAMED, *(branch.name for branch in self._branches)]
        ends = [*(branch.after for branch in self._branches), self._last]
        why = "a failover or restore has lost the commits after"
        if position.branch in names:
            return f", because {why} {self.at(ends[names.index(position.branch)])}"
        began_ms, after = _origin(position.branch)
        if not began_ms:
            return ", which a restore has lost, or which belongs to another deployment"
        older = bisect_left(self._branches, began_ms, key=lambda branch: _origin(branch.name)[0])
        last = self.at(min(ends[older], after))
        return f": unless it belongs to another deployment, {why} {last}"


class OwnBranch:
    """The branch that the log's owner writes; it must be reloaded after a failed write."""

    def __init__(self, tables: LogTables, name: str) -> None:
        self._tables = tables
        self._name = name
        self._branches = _decode(tables.meta(BRANCHES), tables.damaged)
        self._is_saved = not name or any(
            branch.name.startswith(name) for branch in self._branches[-1:]
        )

    def save(self, changes: LogChanges) -> None:
        """Store the branch with its first records, and forget the branches that have expired."""
        if self._is_saved or not changes.records:
            return
        # The times must rise even if the clock is set back.
        earliest_ms = _origin(self._branches[-1].name)[0] + 1 if self._branches else 0
        began_ms = max(time.time_ns() // 1_000_000, earliest_ms)
        after = changes.records[0][0] - 1
        branches = [*self._branches, Branch(after, f"{self._name}{began_ms:011x}{after:x}")]
        oldest = expired_commit(self._tables.meta)
        first = max(bisect_left([branch.after for branch in branches], oldest) - 1, 0)
        changes.meta.append((BRANCHES, msgspec.msgpack.encode(branches[first:])))
        self._is_saved = True


def _origin(name: str) -> tuple[int, int]:
    """Return the time and the sequence at which a branch began, or zeros if its name lacks them."""
    found = _NAME.fullmatch(name)
    return (int(found[1], 16), int(found[2], 16)) if found else (0, 0)


# A follower reads the same branches ten times a second.
@lru_cache(maxsize=1)
def _unpacked(stored: bytes) -> list[Branch]:
    return msgspec.msgpack.decode(stored, type=list[Branch])


def _decode(stored: Any, damaged: Callable[[str], DefiniteError]) -> list[Branch]:
    try:
        return _unpacked(stored) if stored else []
    except (msgspec.MsgspecError, TypeError) as error:
        raise damaged(
            f"it is damaged: its meta value {BRANCHES!r} is unreadable: {error}"
        ) from error
