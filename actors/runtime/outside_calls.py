"""Which messages wait for a call to the outside, and when another call starts; pure.

A call is one of `ask_x`, or of an `async def` handler.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from raytx.actors.runtime.batch import UNASKED
from raytx.orchestrator.core.messages import Kind, Reply, Status
from raytx.orchestrator.core.retry import CALL_AGAIN_MS, CALLS_MAX

if TYPE_CHECKING:
    from raytx.actors.runtime.batch import Work
    from raytx.actors.runtime.ledger import Key
    from raytx.orchestrator.core.messages import Command

# After this time a sender gets a report that its message is being worked on
REPORT_AFTER_MS = 250


class Report(NamedTuple):
    """A reply that says that a message is being worked on, and who gets it."""

    peer: str
    reply: Reply


class _Pending:
    """One (transaction, step) with a call that has not returned."""

    __slots__ = (
        "command",
        "made",
        "newest_ms",
        "reported",
        "result",
        "running",
        "since_ms",
        "waiting",
    )

    def __init__(self, command: Command, result: bytes | None) -> None:
        self.command = command
        # Of the prepare, for the call of a commit or rollback
        self.result = result
        # How many calls were made, and how many are running
        self.made = self.running = 0
        # When the latest call started
        self.newest_ms = 0
        self.waiting: list[Work] = []
        # When each of them arrived
        self.since_ms: list[int] = []
        # How many of them have been reported as being worked on
        self.reported = 0


class OutsideCalls:
    """The calls that are running, and the messages that wait for them.

    A repeated message joins the call for its (transaction, step). If that has taken longer than
    `CALL_AGAIN_MS`, the repeat starts a second call with the same request, and the first good
    answer counts. There is no second call while an unknown effect is undone, since that has a wait
    in it. All times are monotonic, in ms.
    """

    def __init__(self) -> None:
        self._pending: dict[Key, _Pending] = {}

    def __len__(self) -> int:
        return len(self._pending)

    def __contains__(self, key: Key) -> bool:
        return key in self._pending

    def command(self, key: Key) -> Command | None:
        """The message of this step for which a call is running."""
        pending = self._pending.get(key)
        return pending.command if pending else None

    def result(self, key: Key) -> bytes | None:
        """What the prepare returned, for a commit or rollback that is running."""
        pending = self._pending.get(key)
        return pending.result if pending else None

    def is_superseded(self, work: Work) -> bool:
        """Whether this commit or rollback ends the call that is running for its step."""
        command = work.call or work.command
        running = self.command((command.transaction, command.step))
        return running is not None and _is_later(command, running)

    def waiting(self, key: Key) -> list[Work]:
        """The messages that wait for this step's answer, in the order of arrival."""
        pending = self._pending.get(key)
        return pending.waiting if pending else []

    def join(self, work: Work, now_ms: int) -> Command | None:
        """Let a message wait for its answer.

        Returns:
            The message to make a call for, None if no call has to start.
        """
        command = work.call or work.command
        key = (command.transaction, command.step)
        pending = self._pending.get(key)
        if pending is None:
            pending = self._pending[key] = _Pending(command, work.result)
        elif _is_later(command, pending.command):
            # The messages that waited for the prepare find the row after the rollback
            before, pending = pending, _Pending(command, work.result)
            pending.waiting, pending.since_ms = before.waiting, before.since_ms
            pending.reported = before.reported
            self._pending[key] = pending
        pending.waiting.append(work)
        pending.since_ms.append(now_ms)
        if _is_later(pending.command, command):
            return None
        if pending.running and (
            pending.running >= CALLS_MAX
            or now_ms - pending.newest_ms < CALL_AGAIN_MS
            or undoes_unknown(command, work.result)
        ):
            return None
        pending.made += 1
        pending.running += 1
        pending.newest_ms = now_ms
        return pending.command

    def answered(self, key: Key, answer: Any) -> list[Work]:
        """Take the first good answer, and return the messages that waited for it.

        Rollbacks come first, then the latest attempt, since the row keeps its number.
        """
        pending = self._pending.pop(key, None)
        if pending is None:
            return []
        asked = pending.command.request
        is_only = pending.made == 1 and any(work.is_only for work in pending.waiting)
        # The answer is only for messages with the request that `ask_x` got. Others are handled
        # again without it.
        works = [
            replace(
                work,
                answer=answer if (work.call or work.command).request == asked else UNASKED,
                is_only=is_only,
            )
            for work in pending.waiting
        ]
        works.sort(key=lambda work: (work.command.kind is not Kind.ROLLBACK, -work.command.attempt))
        return works

    def failed(self, key: Key) -> list[Work]:
        """Note that a call has failed.

        Returns:
            The messages that waited for it; none while another call for the step is running.
        """
        pending = self._pending.get(key)
        if pending is None:
            return []
        pending.running -= 1
        return [] if pending.running else self.dropped(key)

    def dropped(self, key: Key) -> list[Work]:
        """Give up a step's calls; returns the messages that waited for them."""
        waiting = self.waiting(key)
        self._pending.pop(key, None)
        return waiting

    def reports(self, now_ms: int) -> list[Report]:
        """Reports for messages that have waited for a while, one for each message."""
        reports = []
        for pending in self._pending.values():
            due = sum(now_ms - since_ms >= REPORT_AFTER_MS for since_ms in pending.since_ms)
            new, pending.reported = pending.waiting[pending.reported : due], due
            reports += [
                Report(work.peer, working(work.command, pending.made)) for work in new if work.peer
            ]
        return reports


def undoes_unknown(command: Command, result: object) -> bool:
    """Whether this call undoes a prepare of which nobody knows what it has done outside."""
    return command.kind is Kind.ROLLBACK and result is None


def _is_later(command: Command, other: Command) -> bool:
    """Whether a message is a commit or rollback, and the other one the prepare before it."""
    return other.kind is Kind.PREPARE and command.kind in (Kind.COMMIT, Kind.ROLLBACK)


def call_failed(command: Command, code: str, message: str, retry_after_ms: int = 0) -> Reply:
    """Reply that a call has failed; this does not mean that the service has failed."""
    return Reply(
        command.transaction,
        command.step,
        command.kind,
        command.attempt,
        Status.ERROR,
        code,
        message,
        calls=1,
        retry_after_ms=retry_after_ms,
    )


def working(command: Command, calls: int = 0) -> Reply:
    """Reply that a message is being worked on, with the number of calls made for it."""
    return Reply(
        command.transaction,
        command.step,
        command.kind,
        command.attempt,
        Status.WORKING,
        calls=calls,
    )
