"""The summary of a run: one JSON object for programs, tables for a terminal."""

import os
import socket
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final

from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.admin.health.bottleneck import Bottleneck
from raytx.errors import ErrorCode
from raytx.loadgen.chaos.report import Checked
from raytx.loadgen.checker.replay import OWN_TABLES
from raytx.loadgen.checker.report import CheckReport, Findings, Invariant, verdict
from raytx.loadgen.checker.serializability import SERIAL
from raytx.loadgen.clients.cpu_usage import CpuSample, Usage
from raytx.loadgen.clients.descendants import Descendants
from raytx.loadgen.clients.ended_orders import EndedOrder, percentiles_ms
from raytx.loadgen.clients.measurements import NS, RunCounts, Second, Tally
from raytx.loadgen.results.fault_results import chaos_result, fault_rows, fault_table
from raytx.loadgen.results.schema import RESULT_SCHEMA, CapacityResult, FaultResult, LoadResult
from raytx.loadgen.results.sweep import describe_rate
from raytx.loadgen.workloads.workload import RETURN_ITEMS, Answer
from raytx.orchestrator.transaction_log.queries import (
    LIMIT_MAX,
    TransactionQuery,
    TransactionSummary,
)
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.place import Place

# Invariants whose violation means that a client got a wrong outcome.
CLIENT_INVARIANTS = (Invariant.KEPT, Invariant.DECIDED, Invariant.EXACTLY_ONCE)
# The states that the log may show after the run for a transaction whose outcome was unknown.
LATER = ("committed", "aborted", "open", "absent")
# The generator counts as too slow if its p99 delay exceeds this limit. The limit is five times the
# 2 ms within which arrivals are deliberately submitted together.
LATE_MS_MAX = 10.0
# Other programs may take this share of a full machine, because Ray and the kernel are among them.
CROWDING_MAX = 0.25
# Retries are normal for up to this fraction of the orders.
RETRIED_SHARE_MAX = 0.05
# The generator's own delay is negligible below this fraction of the p99 latency.
LATE_SHARE_MAX = 0.1
# CPU times are sampled twice a second. After a longer gap between samples, the CPU time cannot be
# attributed to individual seconds.
SAMPLE_GAP_NS_MAX: Final = NS
# A final partial second must be at least this long, because the kernel counts CPU time in units of
# 1/100 s.
LAST_NS_MIN: Final = NS // 10
INTERRUPTED: Final = "the run was interrupted, so its figures cover only a part of the load"
UNCHECKED: Final = "the audit and the check of the history could not be run"
_KINDS: Final = (Answer.COMMITTED, Answer.ABORTED, Answer.REJECTED, Answer.UNKNOWN)
# A rejected order never began, so it has no latency.
_TIMED: Final = (Answer.COMMITTED, Answer.ABORTED, Answer.UNKNOWN)


@dataclass(slots=True)
class Summary:
    """A finished run, or the last run of a capacity search.

    Attributes:
        run: the token in the run's keys.
        placed: totals such as orders and units.
        skipped_returns: the number of returns whose order did not commit.
        unmatched_return_lines: the number of return lines that match no earlier sale, or None if
            the run has no returns.
        rows: the counts of the trace's rows, or None for generated orders.
        begin_ns: the start of the first second, as a `time.perf_counter_ns` value.
        began_at: the same moment as local ISO 8601 time, with its UTC offset.
        chaos_seed: the seed of `--chaos`, if the timeline was random.
        problems: further reasons for which the run fails.
        is_checked: false if the stores could not be read, so that `audit` and `check` are empty.
    """

    run: str
    placed: Mapping[str, int]
    tally: Tally
    usage: Usage
    audit: Checked
    check: CheckReport
    seed: int
    settings: Mapping[str, Any]
    skipped_returns: int = 0
    unmatched_return_lines: int | None = None
    rows: Mapping[str, Any] | None = None
    notes: list[str] = field(default_factory=list)
    ended: Sequence[EndedOrder] = ()
    step_retries: Mapping[str, int] = field(default_factory=dict)
    timeline: Sequence[FaultResult] = ()
    chaos_seed: int | None = None
    problems: Sequence[str] = ()
    is_interrupted: bool = False
    is_checked: bool = True
    capacity: CapacityResult | None = None
    begin_ns: int = 0
    began_at: str = ""
    limit: Bottleneck | None = None

    @property
    def ok(self) -> bool:
        return not self.failures()

    @property
    def has_findings(self) -> bool:
        """Whether the run has failed for another reason than an interrupt."""
        return bool(set(self.failures()) - {INTERRUPTED})

    def failures(self) -> list[str]:
        """Return every reason for which the run is not ok."""
        found = [] if self.is_checked else [UNCHECKED]
        if not self.audit.ok:
            found.append(f"the audit failed: {self.audit.to_json().get('worst_violation')}")
        if not self.check.ok:
            found.append(f"the history is broken: {self.check.worst}")
        found += self._bug_notes()
        found += self._warm_up_notes()
        return found + self._failures_of_load()

    def _failures_of_load(self) -> list[str]:
        """Return the reasons that neither a check nor a note gives.

        The only acceptable reasons for refusing an order are overload and a service that was down.
        """
        found = [
            f"{count:,} orders were rejected with {code}"
            for code, count in self.tally.orders.rejected_by_code.most_common()
            if count and code not in (ErrorCode.OVERLOADED, ErrorCode.UNAVAILABLE)
        ]
        found += self.problems
        if self.is_interrupted:
            return [*found, INTERRUPTED]
        if chaos := self._chaos():
            return [*found, *chaos["failures"]]
        return found + [fault.failure for fault in self.timeline if fault.failure]

    def to_json(self) -> dict[str, Any]:
        """Return plain data for `--json`. Each field's name includes its unit."""
        unchecked = {} if self.is_checked else {"ok": False}
        plain = {
            "schema_version": RESULT_SCHEMA,
            "ok": self.ok,
            "failures": self.failures(),
            "interrupted": self.is_interrupted,
            "run": self.run,
            "workload": self.settings.get("workload", ""),
            "began_at": self.began_at,
            "machine": socket.gethostname(),
            **self.placed,
            **_counts(self.tally.orders),
            "bugs_by_code": dict(self.tally.bugs.most_common()),
            "unknown_later": {state: self.check.counts[f"unknown_{state}"] for state in LATER},
            "wall_s": round(self.tally.wall_s, 3),
            "window_s": round(self.tally.window_s, 3),
            "committed_per_s": round(self.tally.committed_per_s, 1),
            "orders_per_s": round(self.tally.orders_per_s, 1),
            "latency_ms": self.latency_ms(),
            "committed_latency_ms": self._latency_of(Answer.COMMITTED),
            "aborted_latency_ms": self._latency_of(Answer.ABORTED),
            "lateness_ms": self.tally.lateness_ms() or None,
            "latency_censored": self.tally.censored,
            "latency_histogram": self.tally.latencies.encode().decode(),
            "cpu_us_per_order": self.cpu_us_per_order(),
            "limit": self.limit and self.limit._asdict(),
            "processors": os.cpu_count() or 1,
            "restarts": self.usage.restarts,
            "repeats": self.tally.repeats,
            "step_retries": dict(self.step_retries),
            "wrong_outcomes": [str(found.first) for found in self._wrong_outcomes()],
            "wrong_outcomes_count": sum(found.count for found in self._wrong_outcomes()),
            "audit": self.audit.to_json() | unchecked,
            "history": self.check.to_json() | unchecked,
            "seed": self.seed,
            "settings": dict(self.settings),
            "notes": self.all_notes(),
            "chaos": self._chaos(),
            "timeline": [fault.model_dump() for fault in self.timeline],
            "capacity": None if self.capacity is None else self.capacity.model_dump(),
            "seconds": seconds_of(self.tally, self.usage, self.begin_ns, self.ended),
            "marks": marks_of(self.usage, self.begin_ns, self._faults()),
        }
        if self.rows is not None:
            plain["rows"] = dict(self.rows)
        if self.unmatched_return_lines is not None:
            plain["returns"] = self._returns()
        return plain

    def result(self) -> LoadResult:
        return LoadResult.of(self.to_json(), self.ended)

    def all_notes(self) -> list[str]:
        found = self._bug_notes()
        found += self.usage.notes
        if (share := self.usage.crowding(os.cpu_count() or 1)) > CROWDING_MAX:
            found.append(
                f"the machine was full, and other programs (including any database server) took "
                f"{share:.0%} of its CPU time: repeat the run on an idle machine"
            )
        found += self._warm_up_notes()
        if self.tally.censored:
            found.append(
                f"{self.tally.censored:,} measured orders had no outcome: their latency is the "
                "time spent waiting, so percentiles are lower bounds"
            )
        late_ms = self.tally.lateness_ms()
        if late_ms.get("p99", 0) > max(LATE_MS_MAX, LATE_SHARE_MAX * self.latency_ms()["p99"]):
            found.append(
                "the load generator was late: 1 % of the orders were submitted "
                f"{late_ms['p99']:,.1f} ms or more after their arrival (at most "
                f"{late_ms['max']:,.1f} ms), which counts in the latencies although "
                "the deployment did not cause it: raise --processes or lower --rate"
            )
        count = sum(self.tally.orders.outcomes.values())
        if self.tally.repeats > RETRIED_SHARE_MAX * count:
            found.append(
                f"{self.tally.repeats:,} submits of {count:,} orders were retries, mostly because "
                "the deployment was full, which adds to cost and latencies: lower --concurrency, "
                "or raise open_transactions_max"
            )
        return found + self.notes

    def _bug_notes(self) -> list[str]:
        return [
            f"the run fails, because {count:,} orders hit a bug in the app ({code}), for example: "
            f"{self.tally.bug_messages[code]}"
            for code, count in self.tally.bugs.most_common()
        ]

    def _warm_up_notes(self) -> list[str]:
        if not self._all_in_warm_up:
            return []
        note = (
            "nothing was measured: every order began within the warm-up of "
            f"{self.settings['warm_up_s']:g} s: lower --warm-up, or give --duration, which "
            "starts after the warm-up"
        )
        return [note]

    @property
    def _all_in_warm_up(self) -> bool:
        outcomes = self.tally.orders.outcomes
        tally = self.tally
        answered = outcomes.total() - outcomes[Answer.REJECTED]
        return answered > 0 and not tally.latencies.get_total_count() and not tally.lateness_us

    def latency_ms(self) -> dict[str, float]:
        # The histogram rounds, so its figures could contradict those of each outcome.
        if exact_ms := self._latency_of(*_TIMED):
            return exact_ms
        return self.tally.latency_ms() | {"max": self.tally.latencies.get_max_value() / 1_000}

    def _latency_of(self, *answers: Answer) -> dict[str, float]:
        warm_up_s = self.settings.get("warm_up_s") or 0
        return percentiles_ms((one for one in self.ended if one.began_s >= warm_up_s), *answers)

    def cpu_us_per_order(self) -> dict[str, float]:
        """Return microseconds of CPU per committed or aborted order, by role; empty without orders.

        Refused orders, returns and retries add to the cost, but not to the number of orders.
        """
        orders = self.tally.orders.decided
        costs = self.usage.us_per_order(orders)
        costs["total"] = sum(costs.values())
        return {role: round(cost, 1) for role, cost in costs.items() if orders}

    def _faults(self) -> list[tuple[int, str]]:
        struck = (fault for fault in self.timeline if fault.strikes)
        return [(self.begin_ns + int(fault.begin_s * NS), fault.fault) for fault in struck]

    def _chaos(self) -> dict[str, Any] | None:
        return None if self.chaos_seed is None else chaos_result(self.chaos_seed, self.timeline)

    def _returns(self) -> dict[str, Any]:
        counts = self.tally.by_flow.get(RETURN_ITEMS, RunCounts())
        return {
            "placed": counts.outcomes.total(),
            **_counts(counts),
            "skipped": self.skipped_returns,
            "unmatched_lines": self.unmatched_return_lines,
        }

    def render(self) -> RenderableType:
        parts: list[RenderableType] = [self._metrics(), self._outcomes()]
        parts += [fault_table(fault_rows(self.timeline))] if self.timeline else []
        parts += [f"note: {escape(note)}" for note in self.all_notes()]
        parts += [Text(f"WRONG OUTCOME {found.first}", "red") for found in self._wrong_outcomes()]
        failures = (Text(f"NOT OK: {text}", "bold red") for text in self._failures_of_load())
        return Group(*parts, *self._audit_verdict(), self._history_verdict(), *failures)

    def _metrics(self) -> Table:
        tally = self.tally
        capacity = self.capacity
        rows = {name: f"{value:,}" for name, value in self.placed.items()}
        rows["wall"] = f"{tally.wall_s:,.2f} s, {tally.window_s:,.2f} s of it measured"
        if capacity is not None:
            bound = f"p99 within {capacity.p99_ms_max:g} ms"
            rows["capacity"] = f"{capacity.rate_per_s:,.0f}/s with {bound}"
        rows["committed/s"] = describe_rate(tally.committed_per_s)
        rows["outcomes/s"] = describe_rate(tally.orders_per_s)
        rows["latency ms"] = _listed(self.latency_ms(), 1)
        for answer in (Answer.COMMITTED, Answer.ABORTED):
            if latency_ms := self._latency_of(answer):
                rows[f"  {answer.name.lower()}"] = _listed(latency_ms, 1)
        if lateness := self.tally.lateness_ms():
            rows["lateness ms"] = _listed(lateness, 1)
        rows["CPU µs/order"] = _listed(self.cpu_us_per_order(), 0) or "none"
        if self.limit is not None:
            rows["limit"] = self.limit.advice
        retried = {service: count for service, count in self.step_retries.items() if count}
        rows["step retries"] = _listed(retried, 0) or "0"
        rows["restarts"] = f"{self.usage.restarts}"
        if self.rows is not None:
            skipped = ", ".join(f"{n:,} {why}" for why, n in self.rows["skipped"].items())
            rows["rows"] = f"{self.rows['read']:,} read, {skipped}"
        table = Table("metric", "value", title=f"run {self.run}", title_justify="left")
        for row in rows.items():
            table.add_row(*row)
        return table

    def _outcomes(self) -> Table:
        table = Table("flow", "outcome", "code", "count", title="outcomes", title_justify="left")
        for flow, counts in self.tally.by_flow.items():
            table.add_row(flow, "[green]COMMITTED[/green]", "", f"{counts.committed:,}")
            for code, number in counts.aborted_by_code.most_common():
                table.add_row(flow, "[yellow]ABORTED[/yellow]", Text(code), f"{number:,}")
            for code, number in counts.rejected_by_code.most_common():
                table.add_row(flow, "[red]REJECTED[/red]", Text(code), f"{number:,}")
            if unknown := counts.outcomes[Answer.UNKNOWN]:
                table.add_row(flow, "[red]UNKNOWN[/red]", "", f"{unknown:,}")
        if self.skipped_returns:
            table.add_row(
                RETURN_ITEMS, "skipped", "order not committed", f"{self.skipped_returns:,}"
            )
        return table

    def _audit_verdict(self) -> list[RenderableType]:
        report = self.audit.to_json()
        wrong = sum(found.count for found in self._wrong_outcomes())
        text = "no caller got a wrong outcome" if not wrong else f"{wrong} WRONG OUTCOMES"
        totals = ", ".join(f"{name} {value:,}" for name, value in report.get("totals", {}).items())
        still_open = f"{report['open']:,} open, " if self.audit.ok else ""
        found = f"{still_open}{report['violations']:,} violations; {text}"
        head = f"{verdict('audit', ok=self.audit.ok)}: {found}"
        worst = [] if self.audit.ok else [Text(f"worst: {report.get('worst_violation')}", "red")]
        return [head, Text(totals, "dim"), *worst]

    def _history_verdict(self) -> RenderableType:
        if not self.check.ok:
            return self.check.render()
        counts = self.check.counts
        reads = f", {counts['reads']:,} reads" if counts["reads"] else ""
        over = f"{counts['operations']:,} operations{reads}"
        head = f"[bold green]history ok[/bold green]: {len(Invariant)} invariants over {over}"
        # Name only the skipped checks that a shorter run would skip too.
        never = [
            text for text in self.check.left_out if text.endswith(OWN_TABLES) or SERIAL in text
        ]
        return "\n".join([head, *(f"[dim]not checked: {escape(text)}[/dim]" for text in never)])

    def _wrong_outcomes(self) -> list[Findings]:
        return [
            found
            for invariant, found in self.check.findings.items()
            if invariant in CLIENT_INVARIANTS
        ]


def _listed(values: Mapping[str, float], decimals: int) -> str:
    return "  ".join(f"{name} {value:,.{decimals}f}" for name, value in values.items())


def _counts(counts: RunCounts) -> dict[str, Any]:
    return {
        "committed": counts.outcomes[Answer.COMMITTED],
        "aborted": counts.outcomes[Answer.ABORTED],
        "aborted_by_code": dict(counts.aborted_by_code.most_common()),
        "rejected": counts.outcomes[Answer.REJECTED],
        "rejected_by_code": dict(counts.rejected_by_code.most_common()),
        "unknown": counts.outcomes[Answer.UNKNOWN],
    }


def seconds_of(
    tally: Tally, usage: Usage, begin_ns: int, ended: Sequence[EndedOrder] = ()
) -> list[dict[str, Any]]:
    """Return every second from the start to the last outcome, even seconds without outcomes.

    The CPU and busy shares cover the whole second, except that the last second is covered only up
    to the last sample. If samples are more than a second apart, the shares are unknown. The CPU
    share then lists no roles, and the busy share is None.
    """
    timeline = _CpuTimeline(usage.samples)
    by_second = defaultdict[int, list[EndedOrder]](list)
    for order in ended:
        by_second[int(order.ended_s)].append(order)
    begun = Counter(int(order.began_s) for order in ended)
    found = []
    in_flight = 0
    for number in range(max(tally.seconds, default=-1) + 1):
        # Nothing was recorded in a second in which the driver was blocked.
        second = tally.seconds.get(number) or Second(in_flight=in_flight)
        outcomes = {kind.name.lower(): second.outcomes[kind] for kind in _KINDS}
        if ended:
            # The driver's own count is missing for a second in which it had no time to report.
            in_flight += begun[number] - len(by_second[number])
        else:
            in_flight = second.in_flight
        cpu_share, busy = timeline.within(begin_ns + number * NS, begin_ns + (number + 1) * NS)
        found.append(
            {
                "at_s": number,
                "offered": second.offered,
                **outcomes,
                "in_flight": in_flight,
                **_latencies(second, by_second[number]),
                "cpu_share": {role: round(share, 3) for role, share in cpu_share.items()},
                "busy": None if busy is None else round(busy, 3),
                **_latencies_by_outcome(by_second[number]),
            }
        )
    return found


def _latencies(second: Second, orders: Sequence[EndedOrder]) -> dict[str, float | None]:
    exact_ms = percentiles_ms(orders, *_TIMED)
    return {
        f"{name}_ms": exact_ms[name] if exact_ms else second.percentile_ms(percent)
        for name, percent in (("p50", 50), ("p99", 99), ("max", 100))
    }


def _latencies_by_outcome(orders: Sequence[EndedOrder]) -> dict[str, float | None]:
    found: dict[str, float | None] = {}
    for answer in (Answer.COMMITTED, Answer.ABORTED):
        latency_ms = percentiles_ms(orders, answer)
        found |= {f"{answer.name.lower()}_{at}_ms": latency_ms.get(at) for at in ("p50", "p99")}
    return found


def marks_of(
    usage: Usage, begin_ns: int, faults: Sequence[tuple[int, str]] = ()
) -> list[dict[str, Any]]:
    marks = list(faults) or [(at_ns, f"{name} gone") for at_ns, name in usage.deaths]
    return [
        {"at_s": round((at_ns - begin_ns) / NS, 3), "what": what} for at_ns, what in sorted(marks)
    ]


class _CpuTimeline:
    """CPU time between any two moments, interpolated between the samples."""

    def __init__(self, samples: Sequence[CpuSample]) -> None:
        self._samples = samples
        self._times_ns = [sample.at_ns for sample in samples]

    def within(self, begin_ns: int, end_ns: int) -> tuple[dict[str, float], float | None]:
        """Return the processors that each role used, and the share of the machine that was busy."""
        times_ns = self._times_ns
        end_ns = min([end_ns, *times_ns[-1:]])
        first = bisect_right(times_ns, begin_ns) - 1
        last = bisect_left(times_ns, end_ns)
        if first < 0 or end_ns - begin_ns < LAST_NS_MIN:
            return {}, None
        used = dict.fromkeys(sorted(self._samples[last].cpu_s), 0.0)
        busy = 0.0
        for before, after in pairwise(self._samples[first : last + 1]):
            gap_ns = after.at_ns - before.at_ns
            if gap_ns > SAMPLE_GAP_NS_MAX:
                return {}, None
            part = (min(after.at_ns, end_ns) - max(before.at_ns, begin_ns)) / (end_ns - begin_ns)
            busy += part * after.busy
            for role, cpu_s in after.cpu_s.items():
                used[role] += part * (cpu_s - before.cpu_s.get(role, 0.0)) * NS / gap_ns
        return used, busy


def describe_children(place: Place, run: str) -> list[str]:
    """Return a note for each flow of which the orders have started transactions."""
    endings = defaultdict[str, Counter[str]](Counter)
    bugs: dict[str, str] = {}
    for child in _descendants(place, run):
        endings[child.flow][_ending(child)] += 1
        cause = child.parked_steps[0] if child.parked_steps else child
        if abort_kind(cause.code, cause.message) is AbortKind.BUG:
            bugs.setdefault(child.flow, f"; {child.key} failed: {cause.message}")
    return [
        f"children in flow {flow}: "
        + ", ".join(f"{count:,} {ending}" for ending, count in sorted(counts.items()))
        + bugs.get(flow, "")
        for flow, counts in sorted(endings.items())
    ]


def _descendants(place: Place, run: str) -> Iterator[TransactionSummary]:
    with closing(LogReader(place.read_log())) as log:
        children = [begun.transaction for begun in Descendants(run).read_new(log)]
        yield from filter(None, map(log.lookup, children))


def _ending(child: TransactionSummary) -> str:
    if child.parked_steps:
        return f"parked ({child.parked_steps[0].code})"
    if child.decided_ms:
        return f"aborted ({child.code})" if child.code else "committed"
    return "still asleep" if child.sleeping else "still running"


def explain_open_orders(place: Place, run: str, tally: Tally) -> list[str]:
    """Add the orders that bugs have parked to the tally, and return notes on sleeping orders."""
    sleeping: Counter[tuple[str, ...]] = Counter()
    for order in _open_orders(place, run):
        for step in order.parked_steps:
            if abort_kind(step.code, step.message) is AbortKind.BUG:
                tally.add_bug(step.code, step.message)
                break
        if order.wait is not None:
            sleeping[tuple(filter(None, order.wait.events))] += 1
    return [f"{count:,} orders still sleep {_until(events)}" for events, count in sleeping.items()]


def _until(events: tuple[str, ...]) -> str:
    if not events:
        return "on a timer: shorten the timer for this test, or raise --patience"
    return f"until the event {' or '.join(events)} arrives: send it with --event {events[0]}"


def _open_orders(place: Place, run: str) -> Iterator[TransactionSummary]:
    after = None
    with closing(LogReader(place.read_log())) as log:
        while page := log.find(TransactionQuery(state="open", limit=LIMIT_MAX, after=after)):
            yield from (order for order in page if order.key.startswith(run))
            after = page[-1].transaction
