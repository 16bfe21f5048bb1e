"""Drives a flow's function: replays its logged stages, then says what the shard must do next.

A stage is either one wait or a group of steps that the function awaits together. Compensating steps
are logged before they are sent, and their answers are logged with the next record. Locking steps
are never logged as a stage, because they have no effect before the decision and run again in every
execution.

A step is abandoned if it has failed or belongs to a failed `gather`. The next record names the
step, so that the shard can roll the step back before the decision. If a wait or locking steps come
next, the abandoned steps are logged as a separate stage.
"""

from __future__ import annotations

from collections.abc import Coroutine, Mapping, Sequence
from typing import Any

import msgspec

from raytx.orchestrator.core.flows.inbox import Inbox
from raytx.orchestrator.coroutines import (
    ASYNCIO_IN_A_FLOW,
    CallSite,
    NoEventLoop,
    describe_interruption,
    unfinished,
)
from raytx.orchestrator.definitions.asked import Ask, Asked, FlowError, FlowStep, WaitFor
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.saga import RollbackOrder, Saga
from raytx.orchestrator.definitions.tx import Abort, StepFailed, Tx, cause_of
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.limits import FLOW_BYTES_MAX, FLOW_WAITS_MAX, clipped
from raytx.orchestrator.retry import FINISH_RETRY
from raytx.orchestrator.time_limit import CALL_S_MAX, SPECULATION_S_MAX, TimeLimit, TookTooLongError
from raytx.orchestrator.user_code import (
    ContextMaker,
    describe_failure,
    fresh_context,
    location_of,
    traceback_end,
)
from raytx.orchestrator.values.plain import as_text, encode_unchecked
from raytx.orchestrator.wire.ids import fingerprint_of
from raytx.orchestrator.wire.messages import FlowWait
from raytx.orchestrator.wire.records import (
    Begun,
    FlowEnd,
    FlowRecords,
    LoggedStep,
    Signalled,
    Staged,
    StepAnswer,
)

_NOT_DETERMINISTIC = (
    "the flow asked for different locking steps when it ran again with the same results"
)
# Python's messages for `await None`, before and since version 3.14.
_AWAITED_NONE = ("object NoneType can't be used in 'await'", "'NoneType' object can't be awaited")
_DROP_THE_AWAIT = (
    "; the call returned None, as tx.start, tx.signal, tx.after_commit and the methods of tx.log "
    "do: drop the `await`"
)


class Send(msgspec.Struct, frozen=True):
    """An instruction to send the prepares of these steps once `record` is durable.

    The steps are either all locking steps or all compensating steps.
    """

    # Empty if the record only abandons steps before a wait.
    steps: list[FlowStep]
    # None for a stage that is in the log already, and usually for locking steps.
    record: Staged | None


class Sleep(msgspec.Struct, frozen=True):
    """An instruction to append the record of a wait and remove the flow from memory."""

    record: Staged


class Commit(msgspec.Struct, frozen=True):
    """The result of a flow whose function has returned."""

    commits: list[str]
    end: FlowEnd


class Fail(msgspec.Struct, frozen=True):
    """The result of a flow whose function has aborted or, if `is_fault` is set, has a bug."""

    code: str
    message: str
    service: str = ""
    step: str = ""
    is_fault: bool = False
    traceback: str = ""
    is_interrupted: bool = False


Next = Send | Sleep | Commit | Fail


class FlowRun:
    """One transaction of a flow in a shard's memory.

    The function is closed after any result other than `Send`, and only `end_of_abort` may then be
    called. With `stays_open`, the function survives a `Sleep`, and the caller must `wake` or
    `close` it. The events in `records` must be a prefix of the log's, in the same order. `sagas`
    has the newest version of each saga that the flow may start.

    An interrupted function is replayed once, and has failed only if it is interrupted again.

    Attributes:
        stages: the stages loaded from the log, followed by those proposed since.
        has_slept: whether the flow has woken from a wait.
        size: the bytes of all results and events so far.
        has_log: whether `Tx.log` writes lines.
    """

    def __init__(
        self,
        flow: Flow,
        begun: Begun,
        data: Any,
        records: FlowRecords,
        sagas: Mapping[str, Saga],
        *,
        limit: TimeLimit,
        new_context: ContextMaker = fresh_context,
    ) -> None:
        self.stages = list(records.stages)
        self.has_slept = bool(records.wakes)
        self._flow, self._begun, self._input, self._new_context = flow, begun, data, new_context
        self._wakes = {woken.stage: woken for woken in records.wakes}
        self._events, self._sagas = records.events, sagas
        # The logged answers, keyed by the number of the stage that they answer.
        self._answers = {stage.number - 1: stage.answers for stage in self.stages[1:]}
        self._function: Coroutine[Any, Any, Any] | None = None
        self._locking: list[FlowStep] = []
        self.stays_open = self.has_log = self._is_asleep = False
        self._limit, self._may_run_again = limit, True

    @property
    def is_asleep(self) -> bool:
        """Whether the function is still open and suspended in a wait."""
        return self._function is not None and self._is_asleep

    def start(self, wall_ms: int) -> Next:
        """Run the function from its first line, through the logged stages."""
        self._asked = Asked(
            self._flow.targets, self._flow.by_event, self._sagas, self._begun.key, self._limit
        )
        self._asked.now_ms, self._asked.has_log = self._begun.began_ms, self.has_log
        self._loop = NoEventLoop(self._asked.refuse, self._limit, CALL_S_MAX)
        self._context = self._new_context()
        self._function = self._call()
        # The number of the next stage.
        self._position = self.size = self._waits = 0
        # Most flows declare no events, and need no inbox.
        self._inbox = Inbox(self._events, self.stages) if self._flow.by_event else None
        # The abandoned steps that no stage names yet, and the abandoned steps that a stage already
        # names.
        self._unlogged: dict[str, None] = {}
        self._abandoned: set[str] = set()
        self._is_premature = False
        self._locking = []
        self._locks_ended = False
        self._sent: list[FlowStep] = []
        # If a stage has both kinds of steps, its compensating steps are kept here while its locking
        # steps run.
        self._held_back: list[FlowStep] = []
        if self._begun.start_ms:
            # Stage 0 is the delay, which the function knows nothing about.
            if 0 not in self._wakes:
                return self._advance(wall_ms, Sleep(self.stages[0]))
            self._position, self._asked.now_ms = 1, self._wakes[0].at_ms
        return self._advance(wall_ms)

    def restart(self, wall_ms: int) -> Next:
        """Begin a new execution; the answers to compensating steps are replayed from memory."""
        self.close()
        # Discard the decoded input, because the function may have modified it.
        self._input = None
        return self.start(wall_ms)

    def forget_unlogged(self, logged: int) -> None:
        """Discard a stage that the function has asked for, but that was never proposed."""
        del self.stages[logged:]

    def answer(self, answers: Sequence[StepAnswer], wall_ms: int) -> Next:
        """Resume the function with the answers to the last `Send`, in the order of its steps."""
        sent, held_back, self._held_back = self._sent, self._held_back, []
        if not sent:
            return self._advance(wall_ms, self._follow(self._ask, wall_ms))
        following: Next | None = self._take(sent, answers)
        if following is None and not sent[0].locking:
            self._answers[self._position - 1] = list(answers)
        if following is None and held_back:
            following = self._stage(held_back, wall_ms)
        return self._advance(wall_ms, following)

    def answer_speculatively(self, answers: Sequence[StepAnswer], wall_ms: int) -> Next:
        """Like `answer`, for results that may show only a part of another transaction.

        The function gets less time, and is not replayed on these results if it is interrupted.
        """
        self._loop.seconds, self._may_run_again = SPECULATION_S_MAX, False
        following = self.answer(answers, wall_ms)
        self._loop.seconds, self._may_run_again = CALL_S_MAX, True
        return following

    def answer_early(self, answers: Sequence[StepAnswer], wall_ms: int) -> Next | None:
        """Like `answer`, but return None if the function needs a step that is `UNANSWERED`.

        The only way to find out whether the function needs those steps is to run it. If it does
        need them, its branches have run in a different order than they would on replay. The
        function is therefore replayed up to the last `Send`.
        """
        number = self._position - 1
        following = self.answer(answers, wall_ms)
        if not self._is_premature:
            return following
        del self._answers[number]
        following = self._replay(wall_ms)
        if isinstance(following, Send) and following.steps[0].locking:
            return self._advance(wall_ms, _fault(_NOT_DETERMINISTIC, following.steps[0].site))
        return None if isinstance(following, Send) else following

    def wake(self, records: FlowRecords, wall_ms: int) -> Next:
        """Resume a function that stayed open during a wait; the last record is the wake."""
        self.has_slept, self._position = True, self._position - 1
        self._wakes[self._position], self._events = records.wakes[-1], records.events
        if self._inbox is not None:
            self._inbox.extend(records.events)
        return self._advance(wall_ms, self._follow(self._ask, wall_ms))

    def end_of_abort(self) -> FlowEnd:
        """Return the flow's data that is stored with an ABORT."""
        answers = self._answers.get(len(self.stages) - 1, [])
        return FlowEnd(
            [*answers, *(step.answer for step in self._locking if step.answer)],
            [_logged(step) for step in self._locking],
            taken=[*self._inbox.unlogged] if self._inbox else [],
        )

    def close(self) -> Fail | None:
        """Close the flow's function, and return a fault if the function had to be interrupted.

        Its `finally` clauses run, but cannot use `tx`.
        """
        function, self._function, fault = self._function, None, None
        if function is None:
            return None
        # Close the remaining coroutines, or Python would warn that they were never awaited.
        for coroutine in unfinished([function, *self._asked.awaitables]):
            try:
                self._loop.run(self._context, coroutine.close)
            except BaseException as error:  # noqa: BLE001 - it may raise anything when it is closed
                fault = fault or (self._failure(error) if describe_interruption(error) else None)
        return fault

    async def _call(self) -> Any:
        if self._input is None:
            self._input = self._flow.decode_input(self._begun.input)
        return await self._flow.run(Tx(self._begun.transaction, self._asked), self._input)

    def _replay(self, wall_ms: int) -> Next:
        """Run the function from its first line, with the answers that its locking steps had."""
        locking = {step.name: step for step in self._locking if step.answer is not None}
        following = self.restart(wall_ms)
        while isinstance(following, Send) and any(step.name in locking for step in following.steps):
            known = []
            for step in following.steps:
                before = locking.get(step.name)
                if before is None or before.answer is None or _logged(before) != _logged(step):
                    return self._advance(wall_ms, _fault(_NOT_DETERMINISTIC, step.site))
                known.append(before.answer)
            following = self.answer(known, wall_ms)
        return following

    def _advance(self, wall_ms: int, following: Next | None = None) -> Next:
        while following is None:
            following = self._resume(wall_ms)
        self._is_asleep = isinstance(following, Sleep)
        if isinstance(following, Send) or (self.stays_open and self._is_asleep):
            return following
        fault = self.close()
        # Fail a flow that had to be interrupted, because it would otherwise stall the shard again
        # at every wait.
        following = fault if fault and self._is_asleep else following
        if type(following) is Fail and following.is_interrupted and self._may_run_again:
            self._may_run_again = False
            following = self._replay(wall_ms)
            self._may_run_again = True
        return following

    def _resume(self, wall_ms: int) -> Next | None:
        """Run the flow's function to its next await.

        Returns None if the log already has the answer to that await.
        """
        function, asked, stages = self._function, self._asked, self.stages
        assert function is not None
        asked.is_running, asked.is_replaying = True, self._is_replaying
        asked.parks_on_fault = self.has_slept or self._begun.origin is not None
        asked.has_branch_contexts = (
            self._position == len(stages) or stages[self._position].has_branch_contexts
        )
        try:
            self._ask = ask = self._loop.run(self._context, function.send, None)
            if not isinstance(ask, Ask):
                # The error is raised inside the function, so that the traceback shows the offending
                # line.
                asked.fatal = asked.fatal or FlowError(ASYNCIO_IN_A_FLOW)
                self._loop.run(self._context, function.throw, asked.fatal)
        except StopIteration as stop:
            return self._broken_rule() or self._commit(stop.value)
        except BaseException as error:  # noqa: BLE001 - not even CancelledError may end the shard
            return self._failure(asked.fatal or cause_of(error))
        finally:
            asked.is_running = False
        return self._broken_rule() or self._follow(ask, wall_ms)

    def _broken_rule(self) -> Fail | None:
        """Check whether the function broke a rule before it returned or reached an await."""
        asked = self._asked
        if asked.fatal:
            return self._failure(asked.fatal)
        if asked.failed_gather:
            return _fault(
                "the flow continued after a tx.gather failed, but that gather had steps at "
                "serializable services, and a flow cannot commit without those steps: let the "
                "exception abort the flow, or catch StepFailed inside the branch",
                asked.failed_gather,
            )
        return self._pass_abandoned() if asked.abandoned or self._is_replaying else None

    @property
    def _is_replaying(self) -> bool:
        return self._position < len(self.stages)

    def _pass_abandoned(self) -> Fail | None:
        """Record the function's abandoned steps, which must include all that the log names."""
        for name in self._asked.abandoned:
            if name not in self._abandoned:
                self._unlogged[name] = None
        self._asked.abandoned.clear()
        while self._is_replaying:
            stage = self.stages[self._position]
            for name in stage.abandoned:
                if name not in self._unlogged and name not in self._abandoned:
                    return self._mismatch(f"kept the step {name}", None, "has rolled it back")
                self._unlogged.pop(name, None)
                self._abandoned.add(name)
            if not stage.only_abandons:
                break
            self._position += 1
        return None

    def _follow(self, ask: Ask, wall_ms: int) -> Next | None:
        if ask.wait is not None:
            return self._wait(ask.wait, wall_ms)
        locking = []
        for step in ask.steps:
            if step.answer is not None:
                self._is_premature = True
                message = f"on replay, the flow waited for {step.name}, which it had abandoned"
                return Fail(ErrorCode.REPLAY, f"{message} ({step.site})", is_fault=True)
            if step.name in self._flow.by_name:
                return _fault(
                    f"{step.name!r} is also the name of an after_abort step: pass a different "
                    "name=",
                    step.site,
                )
            if step.locking:
                locking.append(step)
        if not locking:
            return self._stage(ask.steps, wall_ms)
        self._held_back = [step for step in ask.steps if not step.locking]
        return self._lock(locking, wall_ms)

    def _lock(self, steps: list[FlowStep], wall_ms: int) -> Next:
        if self._locks_ended:
            return _fault(
                "a flow's steps at serializable services must be consecutive: move the other "
                "steps before or after them",
                steps[0].site,
            )
        later = self.stages[self._position :]
        # A locking step that reused a logged step's name would displace that step's rollback.
        taken = {step.name for stage in later for step in stage.steps}
        if any(stage.wait for stage in later) or any(step.name in taken for step in steps):
            return self._mismatch(f"asked for {_steps_text(steps)}", steps[0].site)
        self._locking += steps
        self._sent = steps
        must_log = self._unlogged and not later
        return Send(steps, self._new_stage([], None, wall_ms) if must_log else None)

    def _stage(self, steps: list[FlowStep], wall_ms: int) -> Next | None:
        logged = [_logged(step) for step in steps]
        number = self._position
        self._locks_ended = bool(self._locking)
        self._sent = steps
        if self._inbox is not None and self._inbox.logged_before(number):
            return self._mismatch(f"asked for {_steps_text(steps)}", steps[0].site)
        if number == len(self.stages):
            return Send(steps, self._new_stage(logged, None, wall_ms))
        stored = self.stages[number].steps
        if [*map(_identity, logged)] != [*map(_identity, stored)] and not _matches_unsorted(
            steps, stored
        ):
            return self._steps_mismatch(steps, logged, stored)
        self._position += 1
        if number not in self._answers:
            return Send(steps, None)
        return self._take(steps, self._answers[number])

    def _wait(self, wait: WaitFor, wall_ms: int) -> Next | None:
        if self._locking:
            return _fault(
                "a flow cannot wait after a step at a serializable service, because the flow "
                "would keep its locks during the wait: move the wait before that step",
                wait.site,
            )
        number, inbox = self._position, self._inbox
        event = inbox.logged_before(number) if inbox else None
        if inbox is not None and event is not None and event.event in wait.any_of:
            self._deliver(inbox.take_logged(), wait)
            return None
        if number == len(self.stages):
            return self._new_wait(wait, wall_ms)
        stored = self.stages[number].wait
        if event is not None or stored is None or wait_identity(stored) != wait_identity(wait):
            return self._mismatch(f"asked for {_wait_text(wait)}", wait.site)
        woken = self._wakes.get(number)
        if woken is None:
            return Sleep(self.stages[number])
        self._position += 1
        self._asked.now_ms = woken.at_ms
        # The limit on events already bounds the waits that end by receiving one.
        self._waits += not (woken.by_event and stored.any_of)
        if woken.by_event:
            assert inbox is not None
            self._deliver(inbox.take_awaited(stored), wait)
        return None

    def _deliver(self, event: Signalled, wait: WaitFor) -> None:
        wait.event, wait.item, wait.body = event.event, event.item, event.body
        self.size += len(event.body)

    def _new_wait(self, wait: WaitFor, wall_ms: int) -> Next | None:
        inbox = self._inbox
        if inbox is not None and (event := inbox.take_oldest(wait.any_of)):
            self._deliver(event, wait)
            return None
        if inbox is not None and not wait.any_of and (wait.event, wait.item) in inbox.taken:
            item = f" for the item {wait.item!r}" if wait.item else ""
            return _fault(
                f"the event {wait.event}{item} has already satisfied an earlier wait: give each "
                "wait its own item=, and send each event with that item",
                wait.site,
            )
        if self._waits >= FLOW_WAITS_MAX:
            return _fault(
                f"a flow has at most {FLOW_WAITS_MAX} waits and sleeps: wait less often and for "
                "longer",
                wait.site,
            )
        if self._unlogged:
            self._sent = []
            return Send([], self._new_stage([], None, wall_ms))
        until_ms = wall_ms + wait.timeout_ms if wait.timeout_ms else wait.until_ms
        seen = inbox.seen if inbox and wait.any_of else 0
        logged = FlowWait(wait.event, wait.item, wall_ms, until_ms, wait.any_of, seen)
        return Sleep(self._new_stage([], logged, wall_ms))

    def _new_stage(self, steps: list[LoggedStep], wait: FlowWait | None, wall_ms: int) -> Staged:
        number, abandoned = self._position, list(self._unlogged)
        if abandoned:
            self._abandoned.update(abandoned)
            self._unlogged.clear()
        taken: list[tuple[str, str]] = []
        if self._inbox is not None:
            taken, self._inbox.unlogged = self._inbox.unlogged, taken
        is_first = number == (self._begun.start_ms > 0)
        record = Staged(
            self._begun.transaction,
            number,
            wall_ms,
            self._answers.get(number - 1, []),
            steps,
            wait,
            is_first and self._flow.rollback_order is RollbackOrder.REVERSED,
            abandoned,
            has_branch_contexts=True,
            taken=taken,
        )
        self.stages.append(record)
        self._position += 1
        return record

    def _take(self, steps: list[FlowStep], answers: Sequence[StepAnswer]) -> Fail | None:
        """Give the steps their answers.

        The failure of a locking step is never passed to the flow's function.
        """
        for answer in answers:
            self.size += len(answer.result)
        if self.size > FLOW_BYTES_MAX:
            return Fail(
                ErrorCode.TOO_LARGE,
                f"the flow's results and events have {self.size} bytes, but the limit is "
                f"{FLOW_BYTES_MAX}",
                steps[0].service,
                steps[0].name,
            )
        failure = None
        for step, answer in zip(steps, answers, strict=True):
            step.answer = answer
            if answer.code and step.locking:
                failure = failure or Fail(answer.code, answer.message, step.service, step.name)
            elif answer.code:
                self._asked.abandoned.append(step.name)
        return failure

    def _commit(self, value: Any) -> Commit | Fail:
        asked = self._asked
        if site := asked.never_awaited():
            return _fault("this call was never awaited: write await before it", site)
        if self._is_replaying or (self._inbox and self._inbox.logged_before(self._position)):
            return self._mismatch("returned", None)
        try:
            payload = self._loop.run(self._context, self._flow.encode_value, value)
            if self.size + len(payload) > FLOW_BYTES_MAX:
                raise ValueError(f"it has {len(payload)} bytes")  # noqa: TRY301
        except TookTooLongError as error:
            return self._failure(error)
        except BaseException as error:  # noqa: BLE001 - a user's validator may raise anything
            message = f"the flow's return value is unusable: {describe_failure(error)}"
            return Fail(ErrorCode.FLOW_FAILED, message + location_of(self._flow.run), is_fault=True)
        commits = [
            step.name
            for step in asked.steps
            if step.answer and not step.answer.code and not step.abandoned
        ]
        performs = [_performed(step) for step in asked.performs if not step.abandoned]
        # These requests all go into the decision record, and a huge record would delay other
        # appends.
        if (size := sum(len(step.request) for step in performs)) > FLOW_BYTES_MAX:
            message = (
                f"the requests of tx.after_commit, tx.start and tx.signal total {size} bytes, but "
                f"the limit is {FLOW_BYTES_MAX}: send a reference to the data instead"
            )
            return Fail(ErrorCode.TOO_LARGE, message)
        end = self.end_of_abort()
        return Commit(commits, FlowEnd(end.answers, end.locking, performs, payload, end.taken))

    def _failure(self, error: BaseException) -> Fail:
        if not isinstance(error, Abort):
            message = describe_interruption(error) or f"the flow raised {describe_failure(error)}"
            if isinstance(error, TypeError) and any(text in message for text in _AWAITED_NONE):
                message += _DROP_THE_AWAIT
            return Fail(
                ErrorCode.FLOW_FAILED,
                clipped(message),
                is_fault=True,
                traceback=traceback_end(error),
                is_interrupted=isinstance(error, TookTooLongError),
            )
        try:
            # Validate again, because a subclass or the function may have set the attributes to
            # anything.
            checked = Abort(as_text(error.code), as_text(error.message))
        except Exception as problem:  # noqa: BLE001
            message = (
                f"the flow raised {describe_failure(error)}, which is not a valid Abort: "
                f"call super().__init__(code, message) ({describe_failure(problem)})"
            )
            return Fail(ErrorCode.FLOW_FAILED, clipped(message), is_fault=True)
        if fault := self._pass_abandoned():
            return fault
        if self._is_replaying:
            return self._mismatch(f"aborted with {checked.code}", None)
        if isinstance(error, StepFailed):
            return Fail(checked.code, checked.message, error.service, error.step)
        return Fail(checked.code, checked.message)

    def _steps_mismatch(
        self, steps: list[FlowStep], logged: list[LoggedStep], stored: list[LoggedStep]
    ) -> Fail:
        if [_identity(one)[:3] for one in logged] != [_identity(one)[:3] for one in stored]:
            return self._mismatch(f"asked for {_steps_text(steps)}", steps[0].site)
        step = next(
            step
            for step, new, old in zip(steps, logged, stored, strict=True)
            if new.fingerprint != old.fingerprint
        )
        return self._mismatch(f"made a different request for {step.name}", step.site)

    def _mismatch(self, did: str, site: CallSite | None, logged: str = "") -> Fail:
        stage = self.stages[min(self._position, len(self.stages) - 1)]
        if not logged and self._inbox and (event := self._inbox.logged_before(self._position)):
            logged = f"has first received {event.event}"
        logged = (
            logged or f"has {_wait_text(stage.wait) if stage.wait else _steps_text(stage.steps)}"
        )
        where = f" ({site})" if site else location_of(self._flow.run)
        found = f"the flow {did}{where}, but stage {stage.number} in the log {logged}"
        if self._locking:
            # This is not a bug in the flow: the data that the locking steps read has changed since
            # the crash.
            return Fail(
                ErrorCode.FINGERPRINT, clipped(f"after its locking steps ran again, {found}")
            )
        return Fail(ErrorCode.REPLAY, clipped(f"on replay, {found}"), is_fault=True)


def _fault(message: str, site: CallSite) -> Fail:
    return Fail(ErrorCode.FLOW_FAILED, f"{message} ({site})", is_fault=True)


def _logged(step: FlowStep) -> LoggedStep:
    policy = None if step.finish_retry is FINISH_RETRY else step.finish_retry
    fingerprint = fingerprint_of(step.operation, step.request)
    return LoggedStep(step.name, step.service, step.operation, fingerprint, policy)


def _matches_unsorted(steps: list[FlowStep], stored: list[LoggedStep]) -> bool:
    """Whether the steps match those logged by an earlier release, which left some sets unsorted."""
    for step, logged in zip(steps, stored, strict=False):
        if step.given is not None and _logged(step).fingerprint != logged.fingerprint:
            step.request = encode_unchecked(step.given) or step.request
    return [_identity(_logged(step)) for step in steps] == [*map(_identity, stored)]


def _performed(step: FlowStep) -> LoggedStep:
    policy = None if step.finish_retry is FINISH_RETRY else step.finish_retry
    return LoggedStep(step.name, step.service, step.operation, b"", policy, step.request)


def _identity(step: LoggedStep) -> tuple[str, str, str, bytes]:
    """Return the fields that a replay must reproduce; retries and timeouts may change."""
    return step.name, step.service, step.operation, step.fingerprint


def _steps_text(steps: Sequence[FlowStep | LoggedStep]) -> str:
    return clipped(", ".join(f"{step.name} at {step.service}" for step in steps), 200)


def wait_identity(wait: WaitFor | FlowWait) -> tuple[object, ...]:
    """Return the parts of a wait that a replay must reproduce; the timeout may change."""
    return (frozenset(wait.any_of),) if wait.any_of else (wait.event, wait.item)


def _wait_text(wait: WaitFor | FlowWait) -> str:
    if not wait.event:
        return "a timer"
    if wait.any_of:
        return f"a receive of {' or '.join(wait.any_of)}"
    return f"a wait for {wait.event}" + (f" ({wait.item!r})" if wait.item else "")
