"""Compares what a flow's function does with its logged stages, and explains any difference.

`Inbox` has the events of one run, and knows which of them the flow has taken. The run knows a
prefix of the flow's events, in the log's order. The oldest matching event in that prefix is
therefore the oldest in the log, and the flow can take the event without sleeping. The flow's next
record lists such events. If the prefix has no match, the flow sleeps, and the log picks the first
match after the prefix; see `FlowRecords.awaited`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import msgspec

from raytx.app_code.coroutines import CallSite, NoEventLoop
from raytx.app_code.user_code import location_of
from raytx.definitions.asked import Ask, Asked, FlowStep, WaitFor
from raytx.definitions.flow import Flow
from raytx.errors import ErrorCode
from raytx.limits import clipped
from raytx.orchestrator.core.flows.moves import Fail, failure_of, steps_text, wait_text
from raytx.orchestrator.core.flows.parts import Parts, identity_of
from raytx.orchestrator.core.flows.replacements import AbandonedCalls, basis_of, has_open_call
from raytx.shared_policy.call_budget import pinned_count
from raytx.values.added_fields import extends_any
from raytx.values.plain import encode_unchecked
from raytx.wire.ids import fingerprint_of
from raytx.wire.messages import FlowWait
from raytx.wire.records import LoggedStep, Signalled, Staged
from raytx.wire.replacements import unused_name

EventId = tuple[str, str]


class Inbox:
    """Hands out each event once.

    Attributes:
        taken: the name and item of every event that the flow has taken.
        unlogged: the events that were taken without sleeping, and that no stage lists yet.
    """

    def __init__(self, events: Sequence[Signalled], stages: Iterable[Staged]) -> None:
        self.taken: set[EventId] = set()
        self.unlogged: list[EventId] = []
        self._events: list[Signalled] = []
        self._by_id: dict[EventId, Signalled] = {}
        # The positions of the events of each name. Taken events are removed lazily.
        self._queues: dict[str, deque[int]] = {}
        # The events that the logged stages list, each with its stage's number.
        self._logged = deque((stage.number, event) for stage in stages for event in stage.taken)
        self.extend(events)

    @property
    def seen(self) -> int:
        return len(self._events)

    def extend(self, events: Sequence[Signalled]) -> None:
        """Learn a longer prefix of the flow's events."""
        for position in range(self.seen, len(events)):
            event = events[position]
            self._events.append(event)
            self._by_id[event.event, event.item] = event
            self._queues.setdefault(event.event, deque()).append(position)

    def logged_before(self, stage: int) -> Signalled | None:
        """Return the next event that the flow took before this stage, according to the log."""
        if not self._logged:
            return None
        taken_at, event_id = self._logged[0]
        return self._by_id[event_id] if taken_at <= stage else None

    def take_logged(self) -> Signalled:
        _, event_id = self._logged.popleft()
        return self._take(self._by_id[event_id])

    def take_oldest(self, names: Iterable[str]) -> Signalled | None:
        """Take the oldest known event with one of these names, if there is one."""
        event = self._oldest(names)
        if event is not None:
            self._take(event)
            self.unlogged.append((event.event, event.item))
        return event

    def take_awaited(self, wait: FlowWait) -> Signalled:
        """Take the event that has ended a logged wait."""
        event = self._oldest(wait.any_of) if wait.any_of else self._by_id[wait.event, wait.item]
        assert event is not None
        return self._take(event)

    def _oldest(self, names: Iterable[str]) -> Signalled | None:
        events = self._events
        firsts = []
        for name in names:
            queue = self._queues.get(name)
            while queue and (name, events[queue[0]].item) in self.taken:
                queue.popleft()
            if queue:
                firsts.append(queue[0])
        return events[min(firsts)] if firsts else None

    def _take(self, event: Signalled) -> Signalled:
        self.taken.add((event.event, event.item))
        return event


class ReplayCursor:
    """The place of a flow's function in its log. `FlowRun` sets the attributes.

    Attributes:
        stages: the stages loaded from the log, followed by those proposed since.
        changed_step: the step whose request differed from the logged one, if that ended the run.
        replaced: the stages to skip; see `FlowRecords.replaced`. They may lie beyond `stages`.
    """

    __slots__ = (
        "_abandoned", "_ask", "_asked", "_context", "_flow", "_inbox", "_loop", "_parts", "_passed",
        "_position", "changed_step", "replaced", "stages",
    )  # fmt: skip

    stages: list[Staged]
    replaced: dict[int, Staged]
    changed_step: FlowStep | None
    _flow: Flow
    _asked: Asked
    _loop: NoEventLoop
    _context: Any
    _parts: Parts
    _inbox: Inbox | None
    _abandoned: AbandonedCalls
    _ask: Ask | None
    _position: int
    _passed: int

    @property
    def is_replaying(self) -> bool:
        """Whether the log has stages that the function has not reached yet."""
        return self._position < len(self.stages)

    @property
    def has_called(self) -> bool:
        """Whether this run has passed a call that a rerun may have to replace."""
        return has_open_call(self.stages[: self._position], self.replaced)

    def _pass_stage(self) -> None:
        self._passed = self._position
        self._position += 1
        self._skip_replaced()

    def _skip_replaced(self) -> None:
        while (stage := self.replaced.get(self._position)) is not None:
            if not self.is_replaying:
                self.stages.append(stage)
            names = (name for name in stage.abandoned if name not in self._asked.replaced)
            self._abandoned.note_logged(names, is_replaced=True)
            self._position += 1

    def _pass_abandoned(self) -> Fail | None:
        """Record the function's abandoned steps, which must include all that the log names."""
        for name in self._asked.abandoned:
            self._abandoned.add(name, self._position, rests_on_part=bool(self._parts.own_steps))
        self._asked.abandoned.clear()
        while self.is_replaying:
            stage = self.stages[self._position]
            if kept := self._abandoned.first_kept(stage.abandoned):
                if self._may_yet_abandon(stage):
                    return None
                return self._mismatch(f"kept the step {kept}", None, "has rolled it back")
            self._abandoned.note_logged(stage.abandoned)
            if not (stage.only_abandons and self._parts.is_replayed(stage)):
                break
            self._pass_stage()
        return None

    def _check_rolled_back(self) -> Fail | None:
        """Fail if the function relies on a call that a replaced stage has rolled back."""
        kept = self._abandoned.first_kept()
        return self._mismatch(f"kept the step {kept}", None, "has rolled it back") if kept else None

    def _may_yet_abandon(self, stage: Staged) -> bool:
        """Whether the function awaits something that precedes a stage, and may fail a block."""
        if (ask := self._ask) is None:
            return False
        if ask.wait is not None:
            return bool(self._inbox and self._inbox.logged_before(stage.number))
        is_locking = any(step.locking for step in ask.steps)
        return is_locking and bool(stage.part or not stage.only_abandons)

    def _check_undone(self) -> Fail | None:
        """Fail if new code relies on a step that a logged part has undone."""
        name = self._parts.wrongly_undone(self._asked.undone)
        return self._mismatch(f"kept the step {name}", None, "has undone it") if name else None

    def _check_unsettled(self, steps: list[FlowStep]) -> Fail | None:
        """Fail if new code would undo a step for which the hold no longer keeps anything back."""
        if (step := self._parts.first_settled(steps)) is None:
            return None
        message = (
            f"on replay, the step {step.name} ({step.site}) is inside a tx.attempt or tx.gather, "
            "but the log has it outside, so it cannot be undone"
        )
        return Fail(ErrorCode.REPLAY, message, is_fault=True)

    def _failure(self, error: BaseException) -> Fail:
        fail = failure_of(error)
        if fail.is_fault:
            return fail
        mismatch = self._pass_abandoned()
        if mismatch is None and self.is_replaying:
            mismatch = self._mismatch(f"aborted with {fail.code}", None)
        # An abort rolls back the stale calls too, so they need no replacement.
        if mismatch is not None and mismatch.first_stale is None:
            return mismatch
        return msgspec.structs.replace(fail, step=unused_name(fail.step, self._asked.replaced))

    def _compare(self, steps: list[FlowStep], stored: list[LoggedStep]) -> Fail | None:
        """Return a failure unless the function has asked for the logged steps again."""
        asked = [(step.name, step.service, step.operation) for step in steps]
        if asked != [identity_of(step)[:3] for step in stored]:
            return self._mismatch(f"asked for {steps_text(steps)}", steps[0].site)
        for step, old in zip(steps, stored, strict=True):
            if not (_was_sent(old, step.request) or _unsort(step, old) or self._extends(step, old)):
                self.changed_step = step
                did = f"made a different request for {step.name} ({step.site})"
                return self._diverged(f"the flow {did} than the one that was sent")
        return None

    def _extends(self, step: FlowStep, old: LoggedStep) -> bool:
        """Whether a request is the logged one, apart from new fields that hold their defaults."""
        codec = self._flow.targets[f"{step.service}.{step.operation}"].request
        search = partial(extends_any, codec, step.request, partial(_was_sent, old), old.marks)
        try:
            return self._loop.run(self._context, search)
        except BaseException:  # noqa: BLE001 - a user's validator may raise anything
            return False

    def _mismatch(self, did: str, site: CallSite | None, logged: str = "") -> Fail:
        stage = self.stages[min(self._position, len(self.stages) - 1)]
        event = self._inbox.logged_before(self._position) if self._inbox and not logged else None
        if event:
            logged = f"has first received {event.event}"
        held = next(iter(self._parts.logged.values()), None)
        if held and not logged:
            is_due = not self._parts.is_replayed(stage)
            logged = f"has {steps_text([held.step])}" if is_due else ""
        logged = logged or f"has {wait_text(stage.wait) if stage.wait else steps_text(stage.steps)}"
        where = f" ({site})" if site else location_of(self._flow.run)
        return self._diverged(
            f"the flow {did}{where}, but stage {stage.number} in the log {logged}"
        )

    def _diverged(self, found: str, number: int | None = None) -> Fail:
        """Explain why the function differs from the log at a stage, by default the next one."""
        if not (steps := self._parts.own_steps):
            return Fail(ErrorCode.REPLAY, clipped(f"on replay, {found}"), is_fault=True)
        message = clipped(f"after its locking steps ran again, {found}")
        if self.is_replaying and self.stages[self._position].basis == basis_of(steps):
            return not_deterministic(message)
        number = self._position if number is None else number
        first = self._abandoned.first_to_replace(self.stages, self.replaced, number)
        is_pinned = first < pinned_count(self.stages)
        return Fail(ErrorCode.FINGERPRINT, message, first_stale=None if is_pinned else first)


def not_deterministic(found: str) -> Fail:
    cause = "the flow is not deterministic, or its code has changed"
    return Fail(ErrorCode.FINGERPRINT, clipped(f"{cause}: {found}"), is_fault=True)


def _was_sent(logged: LoggedStep, request: bytes) -> bool:
    return fingerprint_of(logged.operation, request) == logged.fingerprint


def _unsort(step: FlowStep, logged: LoggedStep) -> bool:
    """Give a step the request of an earlier release, which left some sets unsorted, if it fits."""
    if step.given is None:
        return False
    request = encode_unchecked(step.given)
    if not _was_sent(logged, request):
        return False
    step.request = request
    return True


def wait_identity(wait: WaitFor | FlowWait) -> tuple[object, ...]:
    """Return the parts of a wait that a replay must reproduce; the timeout may change."""
    return (frozenset(wait.any_of),) if wait.any_of else (wait.event, wait.item)
