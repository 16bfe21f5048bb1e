"""Check that replaying a service's ledger through its handlers gives the service's state.

If the replay differs and the service had rows before the run, only the run's own rows are replayed,
on top of the earlier state. The difference in the earlier rows is reported as not checked rather
than as an error, because the app may have had different rules back then.

Rows record the milliseconds of their two transitions, but no sequence number. For the transitions
within one millisecond, the check searches for an order that the handlers accept. It reports a
violation if there is no such order, or if the final state differs.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from contextlib import closing
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

from raytx.actors.runtime.handler_state.state import OperationState, RoundState, encode_value
from raytx.actors.service import NotYet, Operation, Refused, Service, State
from raytx.application.app import App
from raytx.application.participant import LedgerRow
from raytx.definitions.definition import decode_plain
from raytx.definitions.service_kind import ServiceKind
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.stores import LedgerView
from raytx.storage.engines import place_at
from raytx.values.codec import stored_reader
from raytx.wire.erasure import ERASED_TEXT


class StateBefore(NamedTuple):
    """One service's state before a run: its encoded values, and the states of its rows.

    The values are keyed by state key, and the rows by (transaction, step).
    """

    state: Mapping[str, bytes]
    rows: Mapping[tuple[str, str], str]


EMPTY_STATE: Final = StateBefore({}, {})
# The default, which means that no service had rows before the run.
NO_STATES: Final[Mapping[str, StateBefore]] = {}


def read_state_before(data_dir: Path, app: App, rows_max: int) -> dict[str, StateBefore]:
    found: dict[str, StateBefore] = {}
    for name, service in app.by_service.items():
        with closing(service.reader(place_at(data_dir).read_service(name))) as ledger:
            if not isinstance(ledger, LedgerView):
                continue
            first = islice(ledger.rows(), rows_max + 1)
            rows = {(row.transaction, row.step): row.state for row in first}
            if 0 < len(rows) <= rows_max:
                state = {key: encode_value(key, value) for key, value in ledger.state().items()}
                found[name] = StateBefore(state, rows)
    return found


OWN_TABLES = "its state is in tables of its own, which only its audit checks"


class _Transition(NamedTuple):
    """One transition of a row: the first (prepare or perform) or the last (commit or rollback)."""

    ms: int
    last: bool
    transaction: str
    step: str


def check_replay(
    app: App,
    ledgers: Mapping[str, LedgerView],
    rows_max: int,
    report: CheckReport,
    earlier: Mapping[str, StateBefore] = NO_STATES,
) -> None:
    """Replay each replayable ledger of at most `rows_max` rows, and compare the final states."""
    for name, ledger in ledgers.items():
        service = app.by_service[name]
        if service.raytx_kind.locks:
            # Serializable services are checked by the serial replay instead.
            continue
        if service.raytx_kind is ServiceKind.SQL:
            report.left_out.append(f"replay of {name}: {OWN_TABLES}")
        elif not isinstance(service, Service) or any(
            operation.asks for operation in service.bound.values()
        ):
            report.left_out.append(f"replay of {name}: its external calls are in no ledger")
        elif ledger.purged():
            report.left_out.append(f"replay of {name}: rows were purged")
        else:
            whole = _replay(name, service.bound, ledger, rows_max, EMPTY_STATE)
            if whole.findings and name in earlier:
                count = whole.violations
                whole = _replay(name, service.bound, ledger, rows_max, earlier[name])
                whole.left_out.append(
                    f"replay of {name} before this run: {count:,} differences between its state "
                    "and what the app's handlers make of its rows today: its rules have changed "
                    "since, or the data is damaged"
                )
            _merge(whole, report)


def _merge(found: CheckReport, report: CheckReport) -> None:
    for invariant, findings in found.findings.items():
        for violation, times in ((findings.first, findings.count - 1), (findings.worst, 1)):
            report.add(
                invariant, violation.about, violation.text, weight=violation.weight, times=times
            )
    report.counts += found.counts
    report.left_out += found.left_out


def _replay(
    name: str,
    operations: Mapping[str, Operation],
    ledger: LedgerView,
    rows_max: int,
    earlier: StateBefore,
) -> CheckReport:
    report = CheckReport()
    transitions: list[_Transition] = []
    for row in ledger.rows():
        transitions += _transitions(row, earlier.rows.get((row.transaction, row.step), ""))
        if len(transitions) > 2 * rows_max:
            report.left_out.append(f"replay of {name}: it has more than {rows_max:,} rows")
            return report
    transitions.sort()
    replay = _Replay(operations, _RowsAhead(ledger, transitions), earlier)
    for ms, group in groupby(transitions, key=lambda transition: transition.ms):
        for stuck in replay.run(list(group)):
            did = "finished" if stuck.last else "begun"
            text = f"{name} cannot have {did} step {stuck.step!r} at {ms} ms"
            report.add(Invariant.REPLAYED, stuck.transaction, text)
    report.counts["transitions_replayed"] += len(transitions)
    _compare(name, replay.state, ledger.state(), report)
    return report


def _transitions(row: LedgerRow, before: str) -> Iterator[_Transition]:
    # These states change nothing.
    if row.state in ("ASKED", "REFUSED", before) or _is_tombstone(row):
        return
    if row.request == ERASED_TEXT:
        return
    if before in ("", "ASKED"):
        yield _Transition(row.prepared_ms, last=False, transaction=row.transaction, step=row.step)
    if row.state not in ("PREPARED", "DONE"):
        yield _Transition(row.finished_ms, last=True, transaction=row.transaction, step=row.step)


def _is_tombstone(row: LedgerRow) -> bool:
    """Whether the row is that of a rollback without a prepare. None is a valid request, too."""
    is_empty = row.request is None and row.result is None
    return row.state == "ROLLED_BACK" and is_empty and row.prepared_ms == row.finished_ms


class _RowsAhead:
    """Reads the rows of upcoming transitions in chunks, since each read may be a round trip."""

    _TRANSITIONS = 256

    def __init__(self, ledger: LedgerView, transitions: list[_Transition]) -> None:
        self._ledger = ledger
        self._transitions = transitions
        self._rows: dict[tuple[str, str], LedgerRow] = {}

    def of(self, transition: _Transition) -> LedgerRow:
        key = (transition.transaction, transition.step)
        if key not in self._rows:
            # Read from the start of this millisecond, because any of its transitions may come next.
            start = bisect_left(self._transitions, transition.ms, key=attrgetter("ms"))
            end = bisect_right(self._transitions, transition.ms, key=attrgetter("ms"))
            ahead = self._transitions[start : max(end, start + self._TRANSITIONS)]
            rows = self._ledger.rows_of(list({transition.transaction for transition in ahead}))
            self._rows = {(row.transaction, row.step): row for row in rows}
        return self._rows[key]


class _Replay:
    def __init__(
        self, operations: Mapping[str, Operation], rows: _RowsAhead, earlier: StateBefore
    ) -> None:
        self._earlier = earlier.state
        self._state = RoundState(earlier.state.get, lambda: earlier.state)
        self._operations = operations
        self._rows = rows
        self._begun = {key for key, state in earlier.rows.items() if state == "PREPARED"}

    def run(self, group: list[_Transition]) -> list[_Transition]:
        """Apply one millisecond's transitions in a valid order; return any that cannot apply."""
        # As in a round, commits and rollbacks come first. The exception is a commit or rollback
        # whose prepare is in the same group, which has to wait for that prepare.
        waiting = sorted(group, key=lambda transition: not transition.last)
        while waiting:
            rest = [transition for transition in waiting if not self._apply(transition)]
            if len(rest) == len(waiting):
                return rest
            waiting = rest
        return []

    @property
    def state(self) -> dict[str, Any]:
        now = {**self._earlier, **self._state.writes}
        return {key: decode_plain(value) for key, value in now.items() if value is not None}

    def _apply(self, transition: _Transition) -> bool:
        key = (transition.transaction, transition.step)
        if transition.last and key not in self._begun:
            return False
        row = self._rows.of(transition)
        operation = self._operations.get(row.operation)
        state = OperationState(self._state)
        try:
            done = operation is not None and _run(operation, state, row, last=transition.last)
        except Exception:  # noqa: BLE001 - the handler may succeed in another order
            return False
        if done:
            state.merge()
            self._begun.add(key)
        return done


def _run(operation: Operation, state: State, row: LedgerRow, *, last: bool) -> bool:
    if row.payloads is None:
        request = stored_reader(operation.request)(row.request)
    else:
        request = operation.read_stored_request(row.payloads.request)
    if not last:
        return not isinstance(operation.run(state, request), Refused | NotYet)
    finish = operation.commit if row.state == "COMMITTED" else operation.rollback
    assert finish is not None
    if row.payloads is None:
        finish(state, request, stored_reader(operation.result)(row.result))
    else:
        finish(state, request, operation.read_result(row.payloads.result))
    return True


def _compare(
    name: str, replayed: Mapping[str, Any], live: Mapping[str, Any], report: CheckReport
) -> None:
    violated = partial(report.add, Invariant.REPLAYED)
    missing = set(replayed)
    for key, value in live.items():
        missing.discard(key)
        expected = replayed.get(key)
        if expected is None or not _same(value, expected):
            gives = "no value" if expected is None else expected
            violated(key, f"{name} has {value}, but its ledger gives {gives}")
    for key in sorted(missing):
        violated(key, f"{name} does not have it, but its ledger gives {replayed[key]}")


def _same(one: Any, other: Any) -> bool:
    """Return whether two values are equal, ignoring the order of strings in a list.

    The order is ignored because entries from the same millisecond have no known order.
    """
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_same(one[key], other[key]) for key in one)
    is_texts = isinstance(one, list) and all(isinstance(text, str) for text in one)
    if is_texts and isinstance(other, list):
        return sorted(one) == sorted(map(str, other))
    return bool(one == other)
