"""Prepare a comparison: find installed systems, write histories, measure the capacity."""

from __future__ import annotations

import importlib.util
import tempfile
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import msgspec

from benchmarks import comparisons
from benchmarks.baseline.history import write_history
from benchmarks.comparisons import OTHERS, Comparison
from benchmarks.measure.run_plan import ON_DBOS, ON_POSTGRES, Plan, System
from benchmarks.paired_runs import Execute, FailedRunError, execute
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.testing.postgres_server import find_programs

Progress = Callable[[str], None]
_DBOS = "install the extra 'bench'"


class BenchmarkOptions(NamedTuple):
    """Options of single benchmarks; see the command line."""

    only: tuple[System, ...] = ()
    other_orders: int = 3_000
    transactions: tuple[int, ...] = (1_000_000,)
    retention_s: int = 604_800
    counts: tuple[int, ...] = (1, 2, 4)
    rate_per_s: float = 0.0


class Preparation:
    """Prepares comparisons of raytx's plan.

    Args:
        plan: plan of raytx's runs.
        asked: options of single benchmarks.
        progress: called with a line about each step.
        undo: removes temporary data at the end.
        run: runs one plan.
    """

    def __init__(
        self,
        plan: Plan,
        asked: BenchmarkOptions,
        *,
        progress: Progress,
        undo: ExitStack,
        run: Execute = execute,
    ) -> None:
        self._plan, self._asked, self._progress, self._undo, self._run = (
            plan,
            asked,
            progress,
            undo,
            run,
        )

    def comparison(self, name: str) -> Comparison:
        """Return the comparison of that name, ready to run.

        Raises:
            DefiniteError: E_INVALID_INPUT: there is none, or an option excludes it.
            FailedRunError: the capacity could not be measured.
        """
        makers: dict[str, Callable[[], Comparison]] = {
            "systems": self._systems,
            "history": self._history,
            "latency": self._latency,
            "shards": lambda: comparisons.shards(self._plan, self._asked.counts),
        }
        plain = {
            "floor": comparisons.floor,
            "memory": comparisons.memory,
            "recovery": comparisons.recovery,
        }
        if name in plain:
            return plain[name](self._plan)
        if name in makers:
            return makers[name]()
        raise DefiniteError(ErrorCode.INVALID_INPUT, f"there is no benchmark {name!r}")

    def _systems(self) -> Comparison:
        if System.RAYTX in self._asked.only:
            raise DefiniteError(
                ErrorCode.INVALID_INPUT,
                "--only: the others are compared with raytx: drop it, or name another one",
            )
        others = installed(self._asked.only or OTHERS, self._progress)
        return comparisons.systems(self._plan, others, self._asked.other_orders)

    def _history(self) -> Comparison:
        plan, span_ms = self._plan, self._asked.retention_s * 1_000
        root = Path(
            self._undo.enter_context(
                tempfile.TemporaryDirectory(prefix="raytx-history-", dir=plan.scratch or None)
            )
        )
        directories = {}
        for count in self._asked.transactions:
            data = root / str(count)
            size = write_history(data, count, plan=plan, span_ms=span_ms, progress=self._progress)
            self._progress(f"{count:,} transactions written, {size:,.0f} bytes on disk each")
            directories[count] = str(data)
        retaining = msgspec.structs.replace(
            plan, settings=[*plan.settings, f"retention_ms={span_ms}"]
        )
        return comparisons.history(retaining, directories)

    def _latency(self) -> Comparison:
        """Use half of the given capacity, or else measure it."""
        capacity = 2 * self._asked.rate_per_s
        if not capacity:
            found = self._run(self._plan)
            if not found.ok:
                raise FailedRunError(
                    f"the run that measures the capacity is not valid: {'; '.join(found.notes)}"
                )
            capacity = found.orders_per_s
            self._progress(
                f"capacity: {capacity:,.0f} orders/s at {self._plan.concurrency:,} in flight"
            )
        return comparisons.latency(self._plan, capacity)


def missing(system: System) -> str:
    """Return what has to be installed before that system can run; "" if nothing."""
    found = {module: importlib.util.find_spec(module) is not None for module in ("dbos", "psycopg")}
    if system in ON_DBOS and not found["dbos"]:
        return f"{system} is left out: dbos is not installed: {_DBOS}"
    if system in ON_POSTGRES and not found["psycopg"]:
        return f"{system} is left out: psycopg is not installed: {_DBOS}"
    if system in ON_POSTGRES and find_programs() is None:
        return (
            f"{system} is left out: there is no PostgreSQL server: install the package postgresql"
        )
    return ""


def installed(systems: Iterable[System], progress: Progress) -> list[System]:
    """Return the systems that can run here; report the others."""
    found = []
    for system in systems:
        why = missing(system)
        if why:
            progress(why)
        else:
            found.append(system)
    return found
