"""Runs the app's own checks at the end of a run: its databases' audits, and its invariants."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from decimal import Decimal
from typing import Any, Final

from raytx.actors.database_service import DatabaseService
from raytx.actors.runtime.under_test.blocked_connections import blocked_in_thread
from raytx.actors.service import Service
from raytx.actors.sql_service import SqlService
from raytx.app_code.user_code import app_line, describe_failure, fresh_context, location_of
from raytx.errors import OutsideCall
from raytx.storage.memory.log_tables import LogContents
from raytx.testing.contract.report import short
from raytx.testing.contract.suspicions import placed
from raytx.testing.fake_limits import NEEDS_FAKE
from raytx.testing.fakes import is_emptied
from raytx.testing.outside import Amount
from raytx.testing.simulation.checks.final_state import AbsentServiceError, FinalState
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.stores.database_model import ReadableDatabase
from raytx.wire.records import StoredTransaction

OPENING_RUN: Final = "opening"
Invariant = Callable[[Any], object]
_EMPTY_AUDITS: Final = (Service.audit, SqlService.audit, DatabaseService.audit)
_SHOWN_VALUES_MAX: Final = 8


def wrong_amounts(cluster: SimulatedCluster, log: LogContents) -> Iterator[str]:
    invariants = cluster.app.invariants
    databases = _readable(cluster)
    if not (invariants or databases) or _is_excused(cluster, log):
        return
    for database in databases:
        yield from database.violations()
    problems = []
    with _reading(cluster):
        for invariant in invariants:
            with suppress(AbsentServiceError):
                problems.append(_problem_of(invariant, cluster))
    yield from filter(None, problems)


def skipped_invariants(cluster: SimulatedCluster) -> dict[str, str]:
    """Return the invariants that read a service which this cluster lacks, each with the reason."""
    if _lacks_opening(cluster):
        reason = "the opening needs a service that is left out"
        return dict.fromkeys(map(name_of, cluster.app.invariants), reason)
    skipped = {}
    with _reading(cluster):
        for invariant in cluster.app.invariants:
            try:
                _problem_of(invariant, cluster)
            except AbsentServiceError as error:
                skipped[name_of(invariant)] = error.message
    return skipped


def has_audit(service: object) -> bool:
    return getattr(type(service), "audit", Service.audit) not in _EMPTY_AUDITS


def name_of(invariant: Invariant) -> str:
    return getattr(invariant, "__name__", type(invariant).__name__)


def _is_excused(cluster: SimulatedCluster, log: LogContents) -> bool:
    """Whether the amounts of a correct app may be wrong: work is unfinished, lost or erased."""
    if cluster.run == OPENING_RUN or cluster.is_restored:
        return True
    if cluster.outside.steps_done_by_hand or cluster.erased_rows:
        return True
    if _lacks_opening(cluster) or any(one.is_resolved for one in cluster.decisions.values()):
        return True
    ran = (stored.begun for stored in cluster.ended.values())
    if any(is_emptied(cluster.flows.get((begun.flow, begun.version))) for begun in ran):
        return True
    return any(_is_half_done(log.transactions[txn]) for txn in cluster.horizon.left_open(log))


def _lacks_opening(cluster: SimulatedCluster) -> bool:
    return any(decided.code == NEEDS_FAKE for decided in cluster.initial.decisions.values())


def _is_half_done(stored: StoredTransaction) -> bool:
    flow = stored.flow
    return flow is None or bool(stored.decided or flow.parts or any(s.steps for s in flow.stages))


def _readable(cluster: SimulatedCluster) -> list[ReadableDatabase]:
    return [one for one in cluster.databases.values() if isinstance(one, ReadableDatabase)]


@contextmanager
def _reading(cluster: SimulatedCluster) -> Iterator[None]:
    with ExitStack() as stack:
        if cluster.app.invariants:
            for database in _readable(cluster):
                stack.enter_context(database.reading())
        stack.enter_context(blocked_in_thread())
        yield


class _Observed(FinalState):
    """Remembers the captured sums, which a failed assertion would not show."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        self.values: dict[str, object] = {}

    def captured(self, service: str) -> Amount:
        total = self.values[f"captured({service!r})"] = super().captured(service)
        return total


def _problem_of(invariant: Invariant, cluster: SimulatedCluster) -> str:
    ended = _Observed(cluster)
    subject = f"the invariant {name_of(invariant)}"
    try:
        returned = fresh_context().run(invariant, ended)
    except AbsentServiceError:
        raise
    except AssertionError as error:
        values = [*(ended.values | _numbers_at(error)).items()][:_SHOWN_VALUES_MAX]
        details = [
            *(f"{name} = {short(value)}" for name, value in values),
            *str(error).splitlines()[:1],
        ]
        text = "; ".join(filter(None, details))
        place = app_line(traceback.extract_tb(error.__traceback__))
        return placed(place, f"{subject} fails: {text}" if text else f"{subject} fails")
    except OutsideCall as error:
        text = f"{subject} opens a connection of its own: read through `database(SERVICE)` instead"
        return placed(app_line(traceback.extract_tb(error.__traceback__)), text)
    except Exception as error:  # noqa: BLE001 - the app's code may raise anything
        return f"{subject} raised {describe_failure(error)}"
    if returned is None or returned is True:
        return ""
    if inspect.iscoroutine(returned):
        returned.close()
    return placed(location_of(invariant), f"{subject} returned {short(returned)}")


def _numbers_at(error: BaseException) -> dict[str, object]:
    """Return the numbers among the variables of the function whose assertion has failed."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    # pytest adds variables to the assertions that it rewrites.
    variables = [(name, value) for name, value in frame.f_locals.items() if name.isidentifier()]
    return {name: value for name, value in variables if isinstance(value, int | float | Decimal)}
