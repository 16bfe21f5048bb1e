"""The messages of a round, their order, and their replies."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import Any, Final

import msgspec

from raytx.actors.runtime.steps.ledger import Key, Retention
from raytx.actors.runtime.steps.locks import LockRow
from raytx.wire.messages import Command, Kind, Reply

# These members are cached, because looking up an enum member costs as much as a function call.
_PREPARE = Kind.PREPARE
_PERFORM = Kind.PERFORM
# A placeholder for the answer until `ask_x` has been called and has returned.
UNASKED: Final = object()
# The answer for the rollback of a prepare whose external call never began.
NOT_CALLED: Final = object()
# After this long, the service reports that it is still processing a message.
REPORT_AFTER_MS: Final = 250
_kind_of = attrgetter("command.kind")


class Work(msgspec.Struct, frozen=True, gc=False):
    """One message to handle."""

    command: Command
    # The recipient of the reply, or "" if no reply is needed.
    peer: str
    # The value that the external call returned.
    answer: Any = UNASKED
    # The message for the external call, built from the ledger row; None means `command`.
    call: Command | None = None
    # For a commit or rollback call, the result of the prepare, or None if it is unknown.
    result: bytes | None = None
    # Whether this call is the only one that was ever made for the step.
    is_only: bool = False
    # For a repeated prepare, when the ledger noted its first call, in Unix ms.
    asked_ms: int = 0
    # For a rollback with an answer, whether its prepare may still reach the provider.
    may_arrive_late: bool = False
    # Whether this repeats the rollback of a finished step; see `late_requests`.
    is_late_rollback: bool = False
    # For a commit that is redone from the log, the lock rows of its entry and the log's retention.
    redo: tuple[list[LockRow], Retention] | None = None


class Handled(msgspec.Struct, frozen=True, gc=False):
    """A message and its reply. The reply is None if an external call must be made first."""

    work: Work
    reply: Reply | None


def finish_first(works: Iterable[Work]) -> list[Work]:
    """Put commits and rollbacks first; messages of one (transaction, step) keep their order."""
    works = list(works)
    if len(set(map(_kind_of, works))) == 1:
        return works
    first: list[Work] = []
    later: list[Work] = []
    waiting: set[Key] = set()
    for work in works:
        command = work.command
        kind = command.kind
        key = (command.transaction, command.step)
        if kind is _PREPARE or kind is _PERFORM or key in waiting:
            waiting.add(key)
            later.append(work)
        else:
            first.append(work)
    return first + later
