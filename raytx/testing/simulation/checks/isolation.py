"""Checks `SERIALIZABLE` by serial replay in log order, and by the black-box list-append check."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from raytx.actors.runtime.handler_state.state import QueryState, RoundState, encode_value
from raytx.application.app import App
from raytx.application.participant import LedgerReader, LedgerRow
from raytx.checkers import list_append
from raytx.checkers.list_append import Observed, Operations, Read
from raytx.checkers.serial_replay import QueryAnswer, TakenSnapshot, replay_serially
from raytx.definitions.definition import decode_plain
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.testing.simulation.stores.storage import Stores
from raytx.testing.simulation.workload import (
    NO_ARGUMENTS,
    Submit,
    is_commuting,
    queries_for_snapshots,
)
from raytx.testing.simulation.world import World
from raytx.values.exported import JsonValues
from raytx.wire.messages import OutcomeStatus
from raytx.wire.records import Begun, Decision

States = Mapping[str, Mapping[str, Any]]

_LIKELY_CAUSE = (
    "; the likely cause is nondeterminism in the app: a flow, request builder or handler uses the "
    "clock, random numbers or a global variable. In a flow, use tx.now, and get other such values "
    "from a step. `raytx test MODULE:APP --only contract` looks for the line"
)


class TakenExport(NamedTuple):
    """The states in an export's files, and the release that made it."""

    app: App
    position: int
    changes_after: str
    states: States


def differences_from_serial_run(
    world: World,
    records: Sequence[StoredRecord],
    readers: Mapping[str, LedgerReader],
    states: States,
) -> Iterator[str]:
    """Replay the whole log, and compare the result with the serializable services' `states`."""
    rows_of = partial(_rows_of, world, readers)
    snapshots = [snapshot.taken for snapshot in world.snapshots]
    replays = [
        replay_serially(world.app, lambda: records, rows_of, states=states, snapshots=snapshots)
    ]
    commuting = {service.name for service in world.app.services if is_commuting(service)}
    if commuting and snapshots:
        services = {*commuting, *states}
        replays.append(
            replay_serially(
                world.app,
                lambda: records,
                rows_of,
                snapshots=snapshots,
                services=services,
                refusing=(),
            )
        )
    for replay in replays:
        for difference in replay.differences:
            cause = _LIKELY_CAUSE if difference.kind in ("result", "refusal", "state") else ""
            yield f"{difference.kind} of {difference.about}: {difference.text}{cause}"
    for (txn, execution, service), due in replays[0].holds.items():
        if (held := world.seen_holds.get((txn, execution, service), due)) != due:
            yield f"{txn} holds {held} at {service}, but a serial run gives {due}"
    world.replayed = replays[0].counts + Counter(stopped=bool(replays[0].stopped))


def differences_of_export(world: World, stores: Stores, taken: TakenExport) -> Iterator[str]:
    """Replay the log up to an export's position, and compare the result with the export.

    A rollback may leave traces, so a compensating service is judged by its queries. A service whose
    values change when they are converted to JSON is left out.
    """
    app = taken.app
    as_json = JsonValues(reveal_secrets=True).of
    records = [stored for stored in stores.whole_log() if stored.sequence <= taken.position]
    services = {
        service.name
        for service in app.services
        if service.raytx_kind.locks or is_commuting(service)
    }
    final = {name: stores.read_state(name) for name in taken.states if name in services}
    states = {name: taken.states[name] for name, state in final.items() if as_json(state) == state}
    with ExitStack() as stack:
        readers = {
            name: stack.enter_context(closing(stores.read_service(name))) for name in app.by_service
        }
        replay = replay_serially(
            app,
            lambda: records,
            partial(_rows_of, world, readers),
            states={name: state for name, state in states.items() if name in app.serializable},
            snapshots=[TakenSnapshot(taken.position, list(_answers(app, states)))],
            services=services,
            refusing=(),
        )
    for difference in replay.differences:
        what = f"{difference.about}: {difference.text}"
        yield f"the export at position {taken.position} is wrong about {what}"


def _answers(app: App, states: States) -> Iterator[QueryAnswer]:
    """Answer the queries that need no arguments from these states."""
    for name, query in queries_for_snapshots(app):
        if name in states:
            encoded = {key: encode_value(key, value) for key, value in states[name].items()}
            layer = RoundState(lambda _: None, tuple).layered(dict(encoded), [])
            with suppress(DefiniteError):
                answer = query.reply(QueryState(layer.value, layer.keys, layer.scan), NO_ARGUMENTS)
                yield QueryAnswer(name, query.name, {}, decode_plain(answer))


def _rows_of(
    world: World, readers: Mapping[str, LedgerReader], transactions: Sequence[str]
) -> Iterator[LedgerRow]:
    for txn in transactions:
        # A vote stands in for a row that has been purged. A stored row follows it, and so wins.
        for step, result in world.prepared_results.get(txn, {}).items():
            yield LedgerRow(
                txn,
                step,
                operation="",
                state="PREPARED",
                request=None,
                result=decode_plain(result),
                code="",
                message="",
                attempts=0,
                prepared_ms=0,
                finished_ms=0,
            )
        stored = chain(*(reader.rows(txn) for reader in readers.values()))
        yield from world.erased_rows.get(txn, stored)


def anomalies(
    world: World, records: Sequence[StoredRecord], states: States, kept: Container[str]
) -> Iterator[str]:
    """Check the transactions of the list-append workload, if the app includes that workload."""
    names = {flow.name for flow in world.app.flows if issubclass(flow.input, Operations)}
    begun = [stored.record for stored in records if isinstance(stored.record, Begun)]
    committed = {
        txn for txn, decided in world.decisions.items() if decided.decision is Decision.COMMIT
    }
    commits = [record for record in begun if record.transaction in committed]
    # The check needs unique values, so skip it if an input has committed twice. That can happen
    # under two keys, or after a key has expired.
    if not names or len({begun.input for begun in commits}) < len(commits):
        return
    by_input: dict[bytes, list[Submit]] = {}
    for submit in world.submits:
        if submit.flow in names:
            by_input.setdefault(submit.input, []).append(submit)
    # After a purge, a late or repeated submit begins another transaction with the same key.
    uses = Counter(record.key for record in begun)
    purged = {
        begun.input for begun in commits if begun.transaction not in kept or uses[begun.key] > 1
    }
    history = [
        _observed(world, submits, number, is_purged=data in purged)
        for number, (data, submits) in enumerate(by_input.items())
    ]
    keys = {operation.key for observed in history for operation in observed.operations}

    def reads(lists: Sequence[Mapping[str, Any]]) -> list[Read]:
        return [
            Read(key, next((state[key] for state in lists if key in state), []))
            for key in sorted(keys)
        ]

    for number, (began, ended, taken) in enumerate(world.snapshots):
        lists = [
            answer.answer["lists"]
            for answer in taken.answers
            if answer.service in list_append.SIDES and not answer.request
        ]
        if len(lists) == len(list_append.SIDES):
            history.append(
                Observed(
                    f"snapshot {number}", reads(lists), committed=True, began=began, ended=ended
                )
            )
    final = [states[side] for side in list_append.SIDES]
    history.append(
        Observed("the final state", reads(final), committed=True, began=len(world.trace) + 1)
    )
    yield from (f"{found.anomaly}: {found.text}" for found in list_append.check_appends(history))


def _observed(world: World, submits: Sequence[Submit], number: int, *, is_purged: bool) -> Observed:
    """Merge all submits of one input into one observation.

    The observation lasts from the first request to the first COMMITTED outcome. `number` makes its
    name unique, because one key may be submitted with two inputs at the same moment.
    """
    first = submits[0]
    name = f"{first.key} (input {number})"
    data = decode_plain(first.input)
    answers = [answer for answer in world.answers if answer.input == first.input]
    committed = next(
        (answer for answer in answers if answer.outcome.status is OutcomeStatus.COMMITTED), None
    )
    if committed is None:
        operations = list_append.operations_of(data, {})
        has_aborted = len(answers) == len(submits) and not is_purged
        return Observed(name, operations, False if has_aborted else None, first.began)
    results = {result.step: decode_plain(result.result) for result in committed.outcome.results}
    lists = {step: result for step, result in results.items() if "lists" in result}
    return Observed(
        name,
        list_append.operations_of(data, lists),
        committed=True,
        began=first.began,
        ended=committed.ended,
    )
