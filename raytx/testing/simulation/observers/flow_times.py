"""Checks that `Tx.now` keeps up with the answers of steps, and that a replay gets the same times.

The check applies whether or not a flow reads the time. It looks at the flow's *points*: each stage
that calls or waits, and the commit.
"""

# ruff: noqa: SLF001 - observers read the state of a run, and change none of it

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final

from raytx.app_code.cpu_limit import thread_limit
from raytx.application.app import App, flows_of
from raytx.definitions.flow import Flow
from raytx.orchestrator.core.flows.moves import Commit, Send
from raytx.orchestrator.core.flows.progress import logged_answers
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Kind, Reply, Status
from raytx.wire.records import (
    Begun,
    Decided,
    Decision,
    FlowRecord,
    FlowRecords,
    Record,
    Staged,
    StepAnswer,
)

# The number of the point that is the commit. Any other point has the number of its stage.
_COMMIT: Final = -1


@dataclass(slots=True)
class _History:
    """The durable records of one flow."""

    begun: Begun
    records: list[FlowRecord] = field(default_factory=list)
    commit: Decided | None = None


class FlowTimes:
    """Follows the shards and services of a run. All times are Unix ms by the wall clock."""

    def __init__(self) -> None:
        # What `Tx.now` was when a point was proposed, by transaction, point and the record's time.
        self._proposed: defaultdict[tuple[str, int, int], set[int]] = defaultdict(set)
        # When each step has first voted yes, by transaction and step.
        self._voted_ms: dict[tuple[str, str], int] = {}
        self._latest_ms = 0
        # How far the clock has ever been behind its latest reading.
        self._set_back_ms = 0

    def note_reply(self, reply: Reply, wall_ms: int) -> None:
        self._note_clock(wall_ms)
        if reply.kind is Kind.PREPARE and reply.status is Status.YES:
            self._voted_ms.setdefault((reply.transaction, reply.step), wall_ms)

    def note_proposals(
        self, records: Iterable[Record], transactions: Mapping[str, Transaction], wall_ms: int
    ) -> None:
        """Take the records that a shard is about to append, with its open transactions."""
        self._note_clock(wall_ms)
        for record in filter(_is_point, records):
            assert isinstance(record, Staged | Decided)
            txn = transactions.get(record.transaction)
            if txn is not None and txn.flow is not None and txn.flow.run is not None:
                self._proposed[_key_of(record)].add(txn.flow.run._asked.now_ms)

    def mistakes(self, app: App, records: Iterable[Record]) -> Iterator[str]:
        """Replay the flows in the log's records, and describe each wrong time."""
        flows = {(flow.name, flow.version): flow for flow in flows_of(app)}
        for history in _histories(records):
            flow = flows.get((history.begun.flow, history.begun.version))
            if isinstance(flow, Flow):
                yield from self._mistakes_in(history, flow, app)

    def _note_clock(self, wall_ms: int) -> None:
        self._latest_ms = max(self._latest_ms, wall_ms)
        self._set_back_ms = max(self._set_back_ms, self._latest_ms - wall_ms)

    def _mistakes_in(self, history: _History, flow: Flow, app: App) -> Iterator[str]:
        records = FlowRecords().extended(history.records)
        replaced = records.replaced()
        points: list[Staged | Decided] = [
            stage for stage in records.stages if _is_point(stage) and stage.number not in replaced
        ]
        answers = {answer.step: answer for answer in logged_answers(records)}
        if history.commit is not None and history.commit.flow is not None:
            points.append(history.commit)
            answers |= {answer.step: answer for answer in history.commit.flow.answers}
        replayed = _replay(flow, history.begun, records, answers, app)
        earlier_ms = history.begun.began_ms
        answered_ms = 0
        for point in points:
            if seen := self._proposed.get(_key_of(point)):
                now_ms = replayed.get(_number_of(point), max(seen))
                found = f"{point.transaction} had tx.now at {max(seen)} ms for {_name_of(point)}"
                if now_ms not in seen:
                    yield f"{found}, but a replay has {now_ms} ms"
                elif now_ms < earlier_ms:
                    yield f"{found}, after it had been at {earlier_ms} ms"
                elif now_ms < answered_ms - self._set_back_ms:
                    yield f"{found}, although a step was not answered before {answered_ms} ms"
                earlier_ms = now_ms
            if isinstance(point, Staged) and point.steps:
                answered_ms = self._earliest_answer_ms(point, answers)

    def _earliest_answer_ms(self, stage: Staged, answers: Mapping[str, StepAnswer]) -> int:
        """Return how early the last answer to a stage can have come. A timeout needs no vote."""
        names = (step.name for step in stage.steps)
        accepted = (name for name in names if name in answers and not answers[name].code)
        votes = (self._voted_ms.get((stage.transaction, name), 0) for name in accepted)
        return max([stage.at_ms, *votes])


class _TimedRun(FlowRun):
    """A run that keeps the time at which it has passed each stage."""

    times: dict[int, int]

    def _pass_stage(self) -> None:
        self.times[self._position] = self._asked.now_ms
        super()._pass_stage()


def _replay(
    flow: Flow, begun: Begun, records: FlowRecords, answers: Mapping[str, StepAnswer], app: App
) -> dict[int, int]:
    """Return `Tx.now` at each point that the logged answers lead to. The run has no clock."""
    run = _TimedRun(
        flow, begun, data=None, records=records, flows=app.by_flow, limit=thread_limit()
    )
    run.times = {}
    with closing(run):
        move = run.start(0)
        while isinstance(move, Send) and move.record is None:
            if not all(step.name in answers for step in move.steps):
                break
            move = run.answer([answers[step.name] for step in move.steps], 0)
    if isinstance(move, Commit):
        run.times[_COMMIT] = run._asked.now_ms
    return run.times


def _histories(records: Iterable[Record]) -> Iterable[_History]:
    found: dict[str, _History] = {}
    for record in records:
        if isinstance(record, Begun) and record.advances_now:
            found[record.transaction] = _History(record)
        elif (history := found.get(record.transaction)) is None:
            continue
        elif isinstance(record, FlowRecord):
            history.records.append(record)
        elif isinstance(record, Decided) and _is_point(record):
            history.commit = record
    return found.values()


def _is_point(record: Record) -> bool:
    if isinstance(record, Staged):
        return not record.only_abandons
    return isinstance(record, Decided) and record.decision is Decision.COMMIT


def _number_of(point: Staged | Decided) -> int:
    return point.number if isinstance(point, Staged) else _COMMIT


def _key_of(point: Staged | Decided) -> tuple[str, int, int]:
    return point.transaction, _number_of(point), point.at_ms


def _name_of(point: Staged | Decided) -> str:
    return f"stage {point.number}" if isinstance(point, Staged) else "its commit"
