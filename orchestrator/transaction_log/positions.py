"""Positions in the change feed, which stay unambiguous after a failover or restore.

Once commits are lost, new records reuse their sequence numbers. Every opening of the log therefore
begins a *branch* with a random name, and a position names both a record's sequence and its branch.
This needs no detection of the loss, so it also covers data that was copied by other tools.
"""

import re
from bisect import bisect_left
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from raytx.orchestrator.errors import DefiniteError, ErrorCode, invalid_input
from raytx.orchestrator.limits import ECHO_CHARS_MAX, clipped
from raytx.orchestrator.storage.log_rows import BRANCHES, expired_commit
from raytx.orchestrator.storage.tables import LogChanges, LogTables, StoreSnapshot

BRANCHES_MAX: Final = 1_000
# The branch of the records that earlier releases wrote.
_UNNAMED: Final = "0"
_POSITION: Final = re.compile(r"([0-9]{1,18})(?:-([0-9a-f]{1,32}))?")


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
        "after: must be the position of a change or of an export, or be left out to begin with the "
        f"oldest commit; got {clipped(repr(given), ECHO_CHARS_MAX)}",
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
        self._afters = [branch.after for branch in self._branches]
        self._last: int = log.meta["last_record"]
        self.oldest = self.at(expired_commit(log.meta.get))

    def at(self, sequence: int) -> FeedPosition:
        index = bisect_left(self._afters, sequence)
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
        ends = zip(self._branches, [*self._afters[1:], self._last], strict=False)
        for branch, end in ends:
            if branch.name == position.branch:
                return f", because a failover or restore has lost the commits after {self.at(end)}"
        return ", which a restore has lost, or which belongs to another deployment"


class OwnBranch:
    """The branch that the log's owner writes; it must be reloaded after a failed write."""

    def __init__(self, tables: LogTables, name: str) -> None:
        self._tables, self._name = tables, name
        self._branches = _decode(tables.meta(BRANCHES), tables.damaged)
        self._is_saved = not name or name in (one.name for one in self._branches[-1:])

    def save(self, changes: LogChanges) -> None:
        """Store the branch with its first records, and forget the branches that have expired."""
        if self._is_saved or not changes.records:
            return
        branches = [*self._branches, Branch(changes.records[0][0] - 1, self._name)]
        oldest = expired_commit(self._tables.meta)
        first = max(bisect_left([one.after for one in branches], oldest) - 1, 0)
        changes.meta.append((BRANCHES, msgspec.msgpack.encode(branches[first:][-BRANCHES_MAX:])))
        self._is_saved = True


def _decode(stored: Any, damaged: Callable[[str], DefiniteError]) -> list[Branch]:
    try:
        return msgspec.msgpack.decode(stored, type=list[Branch]) if stored else []
    except (msgspec.MsgspecError, TypeError) as error:
        raise damaged(
            f"it is damaged: its meta value {BRANCHES!r} is unreadable: {error}"
        ) from error
