"""The results of a timeline: one for each fault, their table, and the summary of `--chaos`."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from rich.table import Table
from rich.text import Text

from raytx.loadgen.chaos.report import spread
from raytx.loadgen.clients.ended_orders import EndedOrder
from raytx.loadgen.results.schema import FaultResult
from raytx.loadgen.timeline.injector import Injection
from raytx.loadgen.timeline.recovery import Recoveries
from raytx.wire.timed_faults import FaultKind


def measure_faults(
    injections: Sequence[Injection], orders: Sequence[EndedOrder], shards: int
) -> list[FaultResult]:
    if not injections:
        return []
    recoveries = Recoveries(orders, injections[0].scheduled.begin_s, shards)
    return [_measure(injection, recoveries) for injection in injections]


def fault_rows(faults: Sequence[FaultResult]) -> list[dict[str, str]]:
    """Return the cells of each fault, by column."""
    return [
        {
            "fault": fault.fault,
            "time": _period(fault),
            "aborted": _by_code(fault.aborted_by_code),
            "rejected": _by_code(fault.rejected_by_code),
            "first commit": _after(fault, fault.first_commit_s),
            "backlog gone": _after(fault, fault.backlog_gone_s),
        }
        for fault in faults
    ]


def fault_table(rows: Sequence[Mapping[str, str]]) -> Table:
    """Put several cells of `fault_rows` into one, so that a terminal has room for them."""
    table = Table(title="faults", title_justify="left", caption_justify="left")
    table.caption = "the last two columns count from the end of the fault"
    for name in ("fault", "failed orders", "first\ncommit", "backlog\ngone"):
        table.add_column(name, overflow="fold")
    for row in rows:
        fault = "\n".join(row[name] for name in ("run", "fault", "time") if name in row)
        failed = [f"{name} {row[name]}" for name in ("aborted", "rejected") if row[name] != "0"]
        cells = (fault, "\n".join(failed) or "0", row["first commit"], row["backlog gone"])
        table.add_row(*map(Text, cells), end_section=True)
    return table


def chaos_result(seed: int, faults: Sequence[FaultResult]) -> dict[str, Any]:
    kills = [fault for fault in faults if fault.kind == FaultKind.KILL and fault.strikes]
    failures = [fault.failure for fault in faults if fault.failure]
    if not faults:
        failures.append("--chaos: the load ended before any fault struck: give --duration")
    recovery_ms = [
        fault.first_commit_s * 1_000
        for fault in kills
        if fault.first_commit_s is not None and _role(fault) in ("log", "shard")
    ]
    return {
        "seed": seed,
        "kills": len(kills),
        "kills_by_role": dict(Counter(map(_role, kills))),
        "recovery_ms": spread(recovery_ms),
        "failures": failures,
    }


def _measure(injection: Injection, recoveries: Recoveries) -> FaultResult:
    scheduled = injection.scheduled
    fault = injection.actual or scheduled
    result = FaultResult(
        fault=fault.what,
        kind=fault.kind.value,
        actor=fault.actor,
        begin_s=round(fault.begin_s, 3),
        end_s=round(fault.end_s, 3),
        strikes=injection.strikes,
    )
    if injection.failure:
        return result.model_copy(update={"failure": injection.failure})
    recovery = recoveries.after(fault, injection.replaced_s)
    hung = f"no order got an outcome after the fault {scheduled}, within --patience"
    measured = {
        "aborted_by_code": dict(recovery.aborted_by_code.most_common()),
        "rejected_by_code": dict(recovery.rejected_by_code.most_common()),
        "first_commit_s": _rounded(recovery.first_commit_s),
        "backlog_gone_s": _rounded(recovery.backlog_gone_s),
        "failure": hung if recovery.is_hung and not injection.is_cut_short else "",
    }
    return result.model_copy(update=measured)


def _rounded(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 3)


def _role(fault: FaultResult) -> str:
    return "shard" if fault.actor.startswith("shard-") else fault.actor


def _period(fault: FaultResult) -> str:
    if fault.kind == FaultKind.KILL:
        return f"{fault.begin_s:.1f} s"
    return f"{fault.begin_s:.1f} to {fault.end_s:.1f} s"


def _by_code(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {code}" for code, count in counts.items()) or "0"


def _after(fault: FaultResult, seconds: float | None) -> str:
    if not fault.strikes:
        return "no strike seen"
    return "not seen" if seconds is None else f"{seconds:.2f} s"
