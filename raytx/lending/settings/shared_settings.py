"""Gives each of a handler's connections settings of its own, although they share one session.

Before a connection sends a statement, the session gets the settings of that connection. Nothing
here costs a statement until the app's code changes a setting.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from ..drivers.psycopg_names import TransactionStatus
from ..link import Link
from ..savepoints.app_savepoints import Borrower, SharedSavepoints
from ..statements import Effect, session_names
from .session_state import Changes, Mentions, Settings, difference, statement_for


class _Change(NamedTuple):
    """`within` has the numbers of the nested transactions whose rollback undoes the change."""

    name: str
    value: str | None
    is_local: bool
    within: tuple[int, ...]


@dataclass(slots=True)
class _Own:
    """A connection's settings: from its earlier users, committed, and of its open transaction."""

    inherited: Changes
    committed: dict[str, str | None] = field(default_factory=dict)
    changes: list[_Change] = field(default_factory=list)

    def made(self) -> Changes:
        return self.committed | {change.name: change.value for change in self.changes}


class SharedSettings:
    """The settings of one handler's borrowers. Methods may raise `psycopg.Error`.

    Attributes:
        of_step: the borrowers behind the handler's `db`, whose settings apply to all others too.
        mark: is called with the present settings before they change, if deferred triggers may need
            them later.
    """

    def __init__(
        self,
        link: Link,
        savepoints: SharedSavepoints,
        mentions: Mentions,
        *,
        outlast_commits: bool | None,
    ) -> None:
        self._link = link
        self._savepoints = savepoints
        self._mentions = mentions
        self._outlast_commits = outlast_commits
        # The values that a commit of `db` has ended, although the service has chosen no rule.
        self._ended: dict[str, str | None] = {}
        self.of_step: list[Borrower] = []
        self.mark: Callable[[Settings], None] | None = None
        # The settings before the first change, and the present ones as of `_undos` rollbacks.
        self._base: Settings | None = None
        self._present: Settings = {}
        self._undos = 0
        # As in a pool, a new connection finds what the last one has set for its session.
        self._returned: Changes = {}
        self._own: dict[Borrower, _Own] = defaultdict(lambda: _Own(self._returned))
        # The transactions that have sent statements since the last mark. None is any that is over.
        self._unmarked: set[Borrower | None] = set()

    def enter(self, borrower: Borrower, effects: Effect = Effect.NONE) -> None:
        """Give the session a borrower's settings, before a statement with these effects."""
        sets = bool(effects & Effect.SETS)
        if (sets or self._base is not None) and self._is_usable():
            if self._base is None or self._undos != self._savepoints.undos:
                self._read()
            wanted = self._wanted(borrower)
            changes = difference(self._present, wanted)
            if self.mark and self._unmarked and (changes or borrower not in self._unmarked):
                self._savepoints.leave_readers()
                self.mark(self._present)
                self._unmarked.clear()
            if changes:
                role = {"role": wanted["role"]} if "role" in wanted else {}
                self._link.rows(statement_for(changes | role, is_local=True))
                self._present = wanted
        if self.mark and effects & Effect.QUERIES:
            self._unmarked.add(borrower)

    def note(self, borrower: Borrower, effects: Effect, text: str, parameters: object) -> None:
        """Find out what a borrower's statement has changed."""
        if effects & Effect.UNDOES:
            self.note_undo(borrower)
        if not (effects & Effect.SETS and self._is_usable()):
            return
        before = self._present
        words = set(re.findall(r"[\w.]+", f"{text} {parameters}".lower()))
        self._read()
        # A statement may repeat the value that another connection has set.
        named = {name: value for name, value in self._present.items() if name.lower() in words}
        lasting = session_names(text)
        within = tuple(borrower.nested.values())
        for name, value in (difference(before, self._present) | named).items():
            is_local = bool(effects & Effect.SETS_LOCAL) and name.lower() not in lasting
            self._own[borrower].changes.append(_Change(name, value, is_local, within))
            if self._shares_db(borrower):
                self._ended.pop(name, None)

    def note_undo(self, borrower: Borrower) -> None:
        """Forget the changes that a borrower has rolled back with a savepoint of its own."""
        if self._base is None or not self._is_usable():
            return
        self._read()
        changes = self._own[borrower].changes
        for at in reversed(range(len(changes))):
            name = changes[at].name
            if self._wanted(borrower).get(name) != self._present.get(name):
                del changes[at]

    def commit(self, borrower: Borrower) -> None:
        outlast = self._shares_db(borrower) and self._outlast_commits
        if own := self._own.get(borrower):
            made = own.made()
            own.committed.update({one.name: one.value for one in own.changes if not one.is_local})
            if outlast:
                own.committed.update(made)
            elif outlast is None:
                self._ended.update(made.items() - own.committed.items())
        self.rollback(borrower)
        if outlast and borrower.is_bound:
            self.close(borrower, heir=self.of_step[-1])

    def rollback(self, borrower: Borrower, nested: int = 0) -> None:
        """End a borrower's transaction, or the nested one with this number."""
        if own := self._own.get(borrower):
            own.changes = [one for one in own.changes if nested and nested not in one.within]
        if not nested and borrower in self._unmarked:
            self._unmarked = self._unmarked - {borrower} | {None}

    def close(self, borrower: Borrower, heir: Borrower | None = None) -> None:
        """Pass a connection's lasting settings on to `heir`, or else to later connections."""
        if not ((own := self._own.pop(borrower, None)) and own.committed):
            return
        if heir is None:
            self._returned = {**own.inherited, **own.committed}
        else:
            made = (_Change(*pair, is_local=False, within=()) for pair in own.committed.items())
            self._own[heir].changes.extend(made)

    def prolong(self) -> None:
        """Let the settings of `db` outlast the commit with which raytx ends its handler."""
        for own in filter(None, map(self._own.get, self.of_step)):
            own.committed.update(own.made())

    def borrowed_names(self, borrower: Borrower) -> list[str]:
        """Return the settings that a borrower has only because `db` has them."""
        if self._base is None or borrower in self.of_step:
            return []
        return sorted(self._steps_own().keys() - self._own[borrower].made().keys())

    def take_ended_names(self, borrower: Borrower) -> list[str]:
        """Return the settings that a borrower lacks because `db` has committed, each only once."""
        names = [
            name
            for name, value in self._ended.items()
            if self._wanted(borrower).get(name) != value and name not in self._own[borrower].made()
        ]
        for name in names:
            del self._ended[name]
        return sorted(names)

    def _shares_db(self, borrower: Borrower) -> bool:
        return borrower.is_bound or borrower in self.of_step

    def _steps_own(self) -> Changes:
        return {name: value for db in self.of_step for name, value in self._own[db].made().items()}

    def _wanted(self, borrower: Borrower) -> Settings:
        own = self._own[borrower]
        wanted = {**(self._base or {}), **own.inherited, **self._steps_own(), **own.made()}
        return {name: value for name, value in wanted.items() if value is not None}

    def _read(self) -> None:
        self._present = self._mentions.settings_of(self._link)
        self._undos = self._savepoints.undos
        if self._base is None:
            self._base = self._present

    def _is_usable(self) -> bool:
        return self._link.status() is TransactionStatus.INTRANS
