"""Limits that a run must satisfy besides the invariants of its data.

L, liveness: after the last fault, every transaction ends within a time limit. B, bounds: measured
values are within their caps. N, enough: a run in which nothing happened proves nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

from raytx.loadgen.checker.log_records import Transactions
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.clients.history import History, Note

# Kinds of notes in a history
MEASURED = "measured"
RECOVERED = "recovered"
HEALED = "healed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits of a check; the defaults hold for every run.

    Attributes:
        commits_min: minimum number of outcomes COMMITTED that clients got.
        aborts_min: likewise ABORTED.
        recoveries_min: minimum number of notes `recovered`.
        duplicates_min: minimum number of keys with several requests.
        reads_min: minimum number of snapshots that a reader took.
        settle_ms: every transaction ends this soon after the last note `healed`, or after its
            start; None: not checked.
        caps: maximum by measured value; the names may have * and ?. Values are the highest of the
            notes `measured`, and `file:PATH` and `files` in bytes. A cap without a value is a
            violation.
        clock_ms: how far the clock may have been set back during the run.
        replay_rows_max: a ledger with more rows is not replayed.
    """

    commits_min: int = 0
    aborts_min: int = 0
    recoveries_min: int = 0
    duplicates_min: int = 0
    reads_min: int = 0
    settle_ms: int | None = None
    caps: Mapping[str, int] = field(default_factory=dict)
    clock_ms: int = 0
    replay_rows_max: int = 100_000


def check_liveness(
    history: History, found: Transactions, settle_ms: int | None, report: CheckReport
) -> None:
    """Check L: transactions end within `settle_ms` of their start or of the last `healed` note."""
    healed_ms = max((note.wall_ms for note in history.noted(HEALED)), default=0)
    longest_ms = 0
    for logged in found.by_id.values():
        since_ms = max(healed_ms, logged.begun_ms)
        if not logged.ended_ms:
            report.counts["parked" if logged.parked else "open"] += 1
            if settle_ms is not None:
                report.add(
                    Invariant.LIVE,
                    logged.transaction,
                    f"it is still {logged}{' and parked' if logged.parked else ''}",
                )
            continue
        took_ms = logged.ended_ms - since_ms
        longest_ms = max(longest_ms, took_ms)
        if settle_ms is not None and took_ms > settle_ms:
            text = f"it ended {took_ms} ms after the last fault, {settle_ms} ms are allowed"
            report.add(Invariant.LIVE, logged.transaction, text, weight=took_ms)
    report.counts["longest_to_end_ms"] = longest_ms


def gauges(notes: Iterable[Note], data_dir: Path | None) -> dict[str, int]:
    """Return the peak of every measured value, plus `file:PATH` and `files` sizes in bytes."""
    highest: dict[str, int] = {}
    for note in notes:
        for name, value in note.values.items() if note.what == MEASURED else ():
            highest[name] = max(value, highest.get(name, value))
    if data_dir is not None:
        files = {
            f"file:{path.relative_to(data_dir)}": path.stat().st_size
            for path in data_dir.rglob("*")
            if path.is_file()
        }
        highest |= files
        highest["files"] = sum(files.values())
    return highest


def check_caps(limits: Limits, measured: dict[str, int], report: CheckReport) -> None:
    """Check B: all values are within their caps. A cap without a value fails: it checks nothing."""
    for pattern, most in limits.caps.items():
        named = {name: value for name, value in measured.items() if fnmatchcase(name, pattern)}
        if not named:
            report.add(Invariant.BOUNDED, pattern, "no value of that name was measured")
        for name, value in named.items():
            if value > most:
                report.add(
                    Invariant.BOUNDED,
                    name,
                    f"it reached {value:,}, the cap is {most:,}",
                    weight=value - most,
                )


def check_enough(limits: Limits, report: CheckReport) -> None:
    """Check N: the counts of the report are as high as required."""
    wanted = {
        "told_committed": limits.commits_min,
        "told_aborted": limits.aborts_min,
        "recoveries": limits.recoveries_min,
        "duplicates": limits.duplicates_min,
        "reads": limits.reads_min,
    }
    for name, least in wanted.items():
        if report.counts[name] < least:
            report.add(
                Invariant.ENOUGH,
                name,
                f"{report.counts[name]:,}, but at least {least:,} are required",
                weight=least - report.counts[name],
            )
