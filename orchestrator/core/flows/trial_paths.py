"""Shows which steps a flow might ask for, by running its function on made-up answers and events.

Nothing is sent or logged. A made-up value proves nothing about a real run, so a path that is found
here may only lead to a question for an operator; see `lost_branches`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from pydantic import ValidationError

from raytx.app_code.time_limit import CALL_S_MAX, TookTooLongError
from raytx.definitions.asked import FlowStep
from raytx.definitions.definition import Definition, decode_plain, encode_plain
from raytx.definitions.flow import Flow
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.flows.moves import Commit, Send
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.flows.step_answers import flow_of
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import NO_FIELDS
from raytx.wire.records import FlowRecords, Signalled, StepAnswer

# The shard does nothing else during these runs, so their number and length are limited.
VARIANTS_MAX: Final = 32
MOVES_MAX: Final = 64
# A result takes two rounds of validation for each level of nested models.
_ROUNDS_MAX: Final = 8
# By the type of a validation error, a value that ends it.
_SAMPLES: Final[Mapping[str, Any]] = {
    "missing": None,
    "bool_type": True,
    "string_type": "1",
    "list_type": (),
}
_MAPS: Final = ("model_type", "dict_type")
_RESULT: Final = "result"


class TrialPath(NamedTuple):
    """The steps after the logged ones. A path that does not commit has failed, or met a wait."""

    steps: set[str]
    commits: bool


class TrialPaths:
    """The paths of one flow, from the stages that the log has."""

    def __init__(self, txn: Transaction, call: CoreCall, flows: Mapping[str, Definition]) -> None:
        assert isinstance(txn.definition, Flow)
        progress = flow_of(txn)
        assert progress.run is not None
        self._flow = txn.definition
        self._begun = txn.begun
        self._records = progress.ordered_records()
        self._answers = progress.run.answers
        self._loss_ms = txn.lost_run.loss_ms
        self._call = call
        self._flows = flows

    @property
    def has_new_events(self) -> bool:
        """Whether the flow has got an event that its lost run may have got with another body."""
        return any(event.at_ms >= self._loss_ms for event in self._records.events)

    def ahead(self, refused: str = "") -> TrialPath:
        """Return the path on which every further step succeeds, except the `refused` one."""
        return self._follow(self._records, refused)

    def with_other_events(self, words: Collection[str]) -> Iterator[TrialPath]:
        """Yield the paths on which one value in a new event differs. Texts are set to `words`."""
        for events in islice(self._changed_events(words), VARIANTS_MAX):
            yield self._follow(replace(self._records, events=events), refused="")

    def _changed_events(self, words: Collection[str]) -> Iterator[list[Signalled]]:
        events = self._records.events
        for position, event in enumerate(events):
            if event.at_ms < self._loss_ms:
                continue
            for body in _variants_of(decode_plain(event.body), words):
                changed = replace(event, body=encode_plain(body))
                yield [*events[:position], changed, *events[position + 1 :]]

    def _follow(self, records: FlowRecords, refused: str) -> TrialPath:
        call = self._call
        run = _TrialRun(
            self._flow,
            self._begun,
            data=None,
            records=records,
            flows=self._flows,
            limit=call.limit,
            new_context=call.new_context,
        )
        steps: set[str] = set()
        move = run.start(call.wall_ms)
        for _ in range(MOVES_MAX):
            if not isinstance(move, Send):
                break
            steps.update(step.name for step in move.steps)
            move = run.answer([self._answer(step, refused) for step in move.steps], call.wall_ms)
        run.close()
        if isinstance(move, Commit):
            steps.update(step.name for step in move.end.performs)
        return TrialPath(steps, commits=isinstance(move, Commit))

    def _answer(self, step: FlowStep, refused: str) -> StepAnswer:
        if step.name == refused:
            return StepAnswer(step.name, code="REFUSED")
        return self._answers.get(step.name) or StepAnswer(step.name, self._result_of(step))

    def _result_of(self, step: FlowStep) -> bytes:
        """Make up a result, by filling in each field that its validation reports."""
        target = self._flow.targets.get(f"{step.service}.{step.operation}")
        if target is None:
            return NO_FIELDS
        call = self._call
        outer: dict[Any, Any] = {_RESULT: {}}
        # The app's validators may raise anything, and so may the location of their error.
        with suppress(Exception, TookTooLongError):
            for _ in range(_ROUNDS_MAX):
                try:
                    result = encode_plain(outer[_RESULT])
                    call.limit.call(CALL_S_MAX, call.new_context().run, target.read_result, result)
                except ValidationError as error:
                    _fill_in(outer, error)
                else:
                    return result
        return NO_FIELDS


class _TrialRun(FlowRun):
    def _check_caught(self, _wall_ms: int) -> None:
        """The real run checks its own failures."""


def _fill_in(outer: dict[Any, Any], error: ValidationError) -> None:
    """The result lies inside `outer`, because an error may concern the result as a whole."""
    for problem in error.errors():
        path = _RESULT, *problem["loc"]
        *parents, name = path
        model = outer
        for parent in parents:
            model = model[parent]
        model[name] = {} if problem["type"] in _MAPS else _SAMPLES.get(problem["type"], 1)


def _variants_of(value: Any, words: Collection[str]) -> Iterator[Any]:
    if isinstance(value, bool):
        yield not value
    elif isinstance(value, int):
        yield from sorted({0, value + 1} - {value})
    elif isinstance(value, str):
        yield from sorted({"", *words} - {value})
    elif isinstance(value, dict):
        for name, field in value.items():
            yield from (value | {name: variant} for variant in _variants_of(field, words))
