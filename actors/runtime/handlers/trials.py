"""Runs the suspects of a crash one at a time, if all services share the process that has crashed.

Every step that was running gets the blame for such a crash, whichever service it belongs to. So a
transaction that one more crash would put in quarantine has the process to itself at the next start.
To the shards, the messages of the other transactions are only slow.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextvars import Context, copy_context
from typing import Final, NamedTuple

from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.wire.messages import Command, Kind, Status
from raytx.wire.step_names import BUILT_IN, StepKind

# The others go on if no suspect has had a message under way for this long.
QUIET_S: Final = 2.0
# They also go on if one suspect takes this long, which may be waiting for them.
ALONE_S_MAX: Final = 30.0
# The next suspect waits longer, because its crash would put a slow but healthy one in quarantine.
TRIAL_S_MAX: Final = 300.0
# After these replies, the step's handler has yet to run.
_NOT_RUN: Final = (Status.WORKING, Status.DOUBTED, Status.NOT_SERVING)

Enqueue = Callable[[list[Work]], None]


class _Held(NamedTuple):
    work: Work
    enqueue: Enqueue
    context: Context


class CrashTrials:
    """Used from the actors' event loop. It holds all work back until every service has opened.

    Attributes:
        is_over: whether all work may pass from now on.
    """

    def __init__(self, services: Collection[str]) -> None:
        self.is_over = not services
        self._unopened = set(services)
        # The suspected steps of each transaction that has yet to finish its trial.
        self._suspects: dict[str, set[str]] = {}
        self._on_trial = ""
        self._is_shared = False
        self._under_way: set[str] = set()
        self._held: list[_Held] = []
        self._is_serving = False
        self._quiet: asyncio.TimerHandle | None = None
        self._limit: asyncio.TimerHandle | None = None
        # A timer in the context of a service would end with that service.
        self._context = Context()

    def note_opened(self, service: str, suspects: Iterable[Key]) -> None:
        if service not in self._unopened:
            return
        self._unopened.remove(service)
        for transaction, step in suspects:
            self._suspects.setdefault(transaction, set()).add(step)
        self._advance()

    def note_serving(self) -> None:
        """All actors serve, so the shards are about to resend whatever is still open."""
        self._is_serving = True
        self._advance()

    def admit(self, works: list[Work], enqueue: Enqueue) -> None:
        """Pass each message to `enqueue`, now or later."""
        context = copy_context()
        self._held += (_Held(work, enqueue, context) for work in works)
        self._advance()

    def note_replies(self, outcomes: Iterable[Handled]) -> None:
        for outcome in outcomes:
            reply = outcome.reply
            if reply is None or reply.transaction != self._on_trial:
                continue
            if reply.status is not Status.WORKING:
                self._under_way.discard(reply.step)
            if reply.status not in _NOT_RUN:
                self._suspects[self._on_trial].discard(reply.step)
        if self._on_trial and not self._suspects[self._on_trial]:
            self._end_trial()
        else:
            self._advance()

    def _advance(self) -> None:
        if not (self._unopened or self._on_trial):
            self._begin_trial()
        self._release()
        if self._under_way or self.is_over:
            self._stop_waiting()
        elif self._is_serving and self._quiet is None:
            self._quiet = self._later(QUIET_S, self._end_trial)

    def _begin_trial(self) -> None:
        self.is_over = not self._suspects
        arrived = (held.work.command.transaction for held in self._held)
        self._on_trial = next(filter(self._suspects.__contains__, arrived), "")
        if self._on_trial:
            self._limit = self._later(ALONE_S_MAX, self._share_trial)

    def _share_trial(self) -> None:
        self._is_shared = True
        self._limit = self._later(TRIAL_S_MAX - ALONE_S_MAX, self._end_trial)
        self._advance()

    def _end_trial(self) -> None:
        if self._on_trial:
            del self._suspects[self._on_trial]
        else:
            # The remaining suspects have ended, or will be retried only later.
            self._suspects.clear()
        self._on_trial = ""
        self._is_shared = False
        self._under_way.clear()
        self._stop_waiting()
        if self._limit is not None:
            self._limit.cancel()
        self._advance()

    def _release(self) -> None:
        waiting = self._held
        self._held = []
        for held in waiting:
            command = held.work.command
            is_on_trial = command.transaction == self._on_trial
            may_share = self._is_shared and command.transaction not in self._suspects
            if not (self.is_over or is_on_trial or may_share or _runs_no_handler(command)):
                self._held.append(held)
                continue
            if is_on_trial:
                self._under_way.add(command.step)
            asyncio.get_running_loop().call_soon(held.enqueue, [held.work], context=held.context)

    def _stop_waiting(self) -> None:
        if self._quiet is not None:
            self._quiet.cancel()
            self._quiet = None

    def _later(self, delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(delay_s, callback, context=self._context)


def _runs_no_handler(command: Command) -> bool:
    """These messages free locks, which the suspect may need."""
    ends_locks = bool(command.execution) and command.kind is not Kind.PREPARE
    return ends_locks or command.step_kind in (*BUILT_IN, StepKind.FENCE_OFF, StepKind.RECEIPT)
