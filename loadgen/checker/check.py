"""Check a run: the clients' history against offline reads of the log and of every database.

Besides keeping the invariants on its data, a run must meet three kinds of limit. Liveness (L) means
that every transaction ends in time after the last fault. Bounds (B) means that measured values are
within their caps. Enough (N) means that the run had enough activity to prove something.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Final

from raytx.actors.runtime.under_test.fault_injection import Draws
from raytx.admin.audit.auditor import AuditReport, audit
from raytx.admin.audit.rules import Check
from raytx.application.app import App
from raytx.definitions.settings import FaultSettings
from raytx.loadgen.checker.balances import (
    Expected,
    NeverNegativeCheck,
    check_amounts,
    check_states,
    example_services,
)
from raytx.loadgen.checker.decisions import DecisionCheck, check_answers, check_events
from raytx.loadgen.checker.isolation import VersionCheck, check_reads
from raytx.loadgen.checker.replay import NO_STATES, StateBefore, check_replay
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.serializability import check_lists, check_serial
from raytx.loadgen.checker.stores import (
    LedgerView,
    Logged,
    Stores,
    Transactions,
    check_epochs,
    open_stores,
    read_log,
)
from raytx.loadgen.clients.history import History, Note
from raytx.orchestrator.core.load.service_limits import SLOW_MS_MAX
from raytx.retry import FINISH_RETRY
from raytx.wire.messages import Kind, Reply, Status

# Kinds of notes in a history.
MEASURED = "measured"
RECOVERED = "recovered"
HEALED = "healed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits that a run must meet. The defaults suit every run.

    Attributes:
        duplicates_min: the minimum number of keys with several requests.
        counts_min: the minimums for other counts of the report.
        settle_ms: if set, every transaction must end within this time of its start or of the last
            `healed` note.
        simulated: the services' simulated failures. A transaction that lost a reply to them gets
            one attempt timeout in addition to `settle_ms`.
        caps: upper limits for the values in `measured` notes, by name. A name may contain the
            wildcards * and ?.
        clock_ms: how far the clock may have been set back.
        replay_rows_max: a ledger with more rows than this is not replayed.
    """

    commits_min: int = 0
    aborts_min: int = 0
    duplicates_min: int = 0
    counts_min: Mapping[str, int] = field(default_factory=dict)
    settle_ms: int | None = None
    simulated: Mapping[str, FaultSettings] = field(default_factory=dict)
    caps: Mapping[str, int] = field(default_factory=dict)
    clock_ms: int = 0
    replay_rows_max: int = 100_000


def check_liveness(
    history: History,
    found: Transactions,
    settle_ms: int | None,
    delays_of: Callable[[Mapping[str, Logged]], Counter[str]],
    report: CheckReport,
) -> None:
    """Check that transactions end within `settle_ms` of their start or the last `healed` note.

    `delays_of` returns the additional milliseconds that transactions get for lost replies.
    """
    healed_ms = max((note.wall_ms for note in history.noted(HEALED)), default=0)
    delays = delays_of(
        {name: logged for name, logged in found.by_id.items() if logged.ended_ms > healed_ms}
    )
    longest_ms = 0
    for logged in found.by_id.values():
        violated = partial(report.add, Invariant.LIVE, logged.transaction)
        took_ms = logged.ended_ms - max(healed_ms, logged.begun_ms)
        longest_ms = max(longest_ms, took_ms)
        if not logged.ended_ms:
            report.counts["parked" if logged.parked else "open"] += 1
            if settle_ms is not None:
                violated(f"it is still {logged}{' and parked' if logged.parked else ''}")
        elif settle_ms is not None and took_ms > (
            limit_ms := settle_ms + delays[logged.transaction]
        ):
            text = f"it ended {took_ms} ms after the last fault, but only {limit_ms} ms are allowed"
            violated(text, weight=took_ms)
    report.counts["longest_to_end_ms"] = longest_ms
    if delays:
        report.counts["lost_replies_ms"] = max(delays.values())


def gauges(notes: Iterable[Note]) -> dict[str, int]:
    highest: dict[str, int] = {}
    for note in notes:
        if note.what == MEASURED:
            for name, value in note.values.items():
                highest[name] = max(value, highest.get(name, value))
    return highest


def check_caps(limits: Limits, measured: dict[str, int], report: CheckReport) -> None:
    """Check that all values are within their caps. A cap that matches no value is a failure."""
    for pattern, most in limits.caps.items():
        named = {name: value for name, value in measured.items() if fnmatchcase(name, pattern)}
        if not named:
            report.add(Invariant.BOUNDED, pattern, "no value of that name was measured")
        for name, value in named.items():
            if value > most:
                text = f"it reached {value:,}, but the cap is {most:,}"
                report.add(Invariant.BOUNDED, name, text, weight=value - most)


def check_enough(limits: Limits, report: CheckReport) -> None:
    wanted = {
        "told_committed": limits.commits_min,
        "told_aborted": limits.aborts_min,
        "duplicates": limits.duplicates_min,
        **limits.counts_min,
    }
    for name, least in wanted.items():
        if (count := report.counts[name]) < least:
            text = f"{count:,}, but at least {least:,} are required"
            report.add(Invariant.ENOUGH, name, text, weight=least - count)


LIMITS_DEFAULT: Final = Limits()
_OF_AUDIT: Final[Mapping[Check, Invariant]] = {
    Check.ATOMICITY: Invariant.ATOMIC,
    Check.DURABILITY: Invariant.KEPT,
    Check.EXACTLY_ONCE: Invariant.EXACTLY_ONCE,
    Check.STARTS: Invariant.EXACTLY_ONCE,
    Check.CONSERVATION: Invariant.CONSERVED,
    Check.ONE_DECISION: Invariant.DECIDED,
    Check.TRANSACTION_LOG: Invariant.LEGAL,
    Check.UNKNOWN_TRANSACTION: Invariant.KEPT,
    Check.ORPHAN_HOLD: Invariant.NO_ORPHAN,
    Check.UNIQUE_KEY: Invariant.EXACTLY_ONCE,
    Check.DEFINITION: Invariant.LEGAL,
    Check.ORDER: Invariant.REPLAYED,
}


def check(
    history: History,
    data_dir: Path,
    app: App,
    limits: Limits = LIMITS_DEFAULT,
    audited: AuditReport | None = None,
    *,
    earlier: Mapping[str, StateBefore] = NO_STATES,
) -> CheckReport:
    """Check a run, with its deployment stopped or running; open transactions are left out.

    If the stores were already audited while no transaction was open, pass the result as `audited`
    to avoid a second audit. `earlier` is the result of `read_state_before`.

    Raises:
        DefiniteError: E_STORE_REFUSED when a database cannot be read; E_DATA_DIR when there is
            none.
    """
    report = CheckReport()
    add_audit(audit(data_dir, app) if audited is None else audited, report)
    with open_stores(data_dir, app) as stores:
        check_stores(history, stores, app, limits, report, earlier=earlier)
    check_caps(limits, gauges(history.notes), report)
    check_enough(limits, report)
    return report


def check_stores(
    history: History,
    stores: Stores,
    app: App,
    limits: Limits,
    report: CheckReport,
    *,
    earlier: Mapping[str, StateBefore] = NO_STATES,
) -> None:
    """Check a history against open stores, without the audit, caps and minimum counts."""
    report.counts["recoveries"] += len(history.noted(RECOVERED))
    report.counts.update(records=0, ledger_rows=0)
    examples = {
        name: stores.ledgers[name] for name in example_services(app) if name in stores.ledgers
    }
    asked = {operation.key for operation in history.operations if operation.asked}
    expected = Expected(examples, asked)
    found = read_log(stores, report, expected.decided)
    expected.close(found.open.values())
    check_epochs(stores, report)
    check_amounts(check_answers(history, found, report), expected, found, report)
    delays_of = partial(
        delays_ms, ledgers=stores.ledgers, simulated=limits.simulated, serializable=app.serializable
    )
    check_liveness(history, found, limits.settle_ms, delays_of, report)
    prefixes = NeverNegativeCheck(report)
    decisions = DecisionCheck(found, stores.log.watermark_ms, app, report, limits.clock_ms)
    versions = VersionCheck(history.reads, report)
    for service, ledger in stores.ledgers.items():
        for row in ledger.rows():
            report.counts["ledger_rows"] += 1
            decisions.row(service, row)
            if service in examples:
                prefixes.row(service, row)
                versions.row(service, row)
    prefixes.finish(examples)
    versions.finish([name for name, ledger in stores.ledgers.items() if ledger.purged()])
    check_reads(history.reads, found, report)
    check_events(history.signals, found, report)
    check_serial(history, stores, found, app, report)
    check_lists(history, report)
    if found.whole:
        check_states(expected, stores.ledgers, report)
    else:
        report.left_out.append(
            "stock and money against the decisions: the oldest transactions were purged from the "
            "log"
        )
    check_replay(app, stores.ledgers, limits.replay_rows_max, report, earlier)


def add_audit(audited: AuditReport, report: CheckReport) -> None:
    shown = Counter(violation.check for violation in audited.examples)
    for violation in audited.examples:
        text = f"audit, {violation.check}: {violation.text}"
        report.add(_OF_AUDIT[violation.check], violation.transaction, text)
    for name, count in audited.by_check.items():
        if (rest := count - shown[Check(name)]) > 0:
            report.add(_OF_AUDIT[Check(name)], "", f"audit, {name}: and {rest} more", times=rest)
    report.left_out += [f"audit: {text}" for text in audited.left_out]


def delays_ms(
    transactions: Mapping[str, Logged],
    ledgers: Mapping[str, LedgerView],
    simulated: Mapping[str, FaultSettings],
    serializable: Container[str],
) -> Counter[str]:
    """Return the longest time that each transaction can have waited for lost replies.

    A service's simulated failures continue after a chaos run has healed its other faults. A lost
    reply costs one attempt timeout, which has often grown to `SLOW_MS_MAX` during the preceding
    outage. The losses follow from the seed, so they can be recomputed for each transaction.
    """
    delays: Counter[str] = Counter()
    for service, settings in simulated.items():
        for row in ledgers[service].rows_of(list(transactions)):
            finish = (
                Kind.COMMIT if transactions[row.transaction].commits(row.step) else Kind.ROLLBACK
            )
            kinds = [Kind.PERFORM] if row.state == "DONE" else [Kind.PREPARE, finish]
            if service in serializable and finish in kinds:
                # The repeat after APPLIED counts its attempts afresh, and so gets the same draws.
                kinds.append(finish)
            lost = sum(count_lost(settings, row.transaction, row.step, kind) for kind in kinds)
            delays[row.transaction] += lost * SLOW_MS_MAX
    return delays


def count_lost(settings: FaultSettings, transaction: str, step: str, kind: Kind) -> int:
    """Return how many replies to a message are dropped before the first one gets through."""
    draws = Draws(settings, opening=0)
    for lost in range(FINISH_RETRY.attempts_max):
        if not draws.hits("lose_reply", Reply(transaction, step, kind, lost + 1, Status.ACK)):
            return lost
    return FINISH_RETRY.attempts_max
