"""Check a run: the clients' history against offline reads of the log and of every database."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raytx.loadgen.checker.balances import Expected, NeverNegativeCheck, check_amounts, check_states
from raytx.loadgen.checker.decisions import DecisionCheck, check_answers, walk_rows
from raytx.loadgen.checker.isolation import VersionCheck, check_reads
from raytx.loadgen.checker.log_records import check_epochs, read_log
from raytx.loadgen.checker.replay import NO_STATES, StateBefore, check_replay
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.snapshots import Stores, open_stores
from raytx.loadgen.checker.thresholds import (
    MEASURED,
    RECOVERED,
    Limits,
    check_caps,
    check_enough,
    check_liveness,
    gauges,
)
from raytx.loadgen.clients.history import History
from raytx.orchestrator.admin.audit import AuditReport, audit
from raytx.orchestrator.admin.audit_rules import Check
from raytx.orchestrator.runtime.app import App

LIMITS_DEFAULT: Final = Limits()
_OF_AUDIT: Final[Mapping[Check, Invariant]] = {
    Check.ATOMICITY: Invariant.ATOMIC,
    Check.DURABILITY: Invariant.KEPT,
    Check.EXACTLY_ONCE: Invariant.EXACTLY_ONCE,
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

    `audited` saves a second audit if one was made while nothing was open. `earlier` comes from
    `read_state_before`.

    Raises:
        DefiniteError: E_STORE_REFUSED when a database cannot be read; E_DATA_DIR when there is
            none.
    """
    report = CheckReport()
    add_audit(audit(data_dir, app) if audited is None else audited, report)
    with open_stores(data_dir, app) as stores:
        check_stores(history, stores, app, limits, report, earlier=earlier)
    check_caps(limits, gauges(history.noted(MEASURED), data_dir), report)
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
    """Check a history against open stores: everything but the audit, caps and quantities."""
    report.counts["recoveries"] += len(history.noted(RECOVERED))
    asked = {operation.key for operation in history.operations if operation.asked}
    expected = Expected(stores.ledgers, asked)
    found = read_log(stores, report, expected.decided)
    expected.close(found.open.values())
    check_epochs(stores.log, stores.ledgers, report)
    check_amounts(check_answers(history, found, report), expected, found, report)
    check_liveness(history, found, limits.settle_ms, report)
    prefixes = NeverNegativeCheck(report)
    decisions = DecisionCheck(found, stores.log.watermark_ms, report, clock_ms=limits.clock_ms)
    versions = VersionCheck(history.reads, report)
    walk_rows(stores.ledgers.items(), [decisions, prefixes, versions], report)
    prefixes.finish(stores.ledgers)
    versions.finish([name for name, ledger in stores.ledgers.items() if ledger.purged()])
    check_reads(history.reads, found, report)
    if found.whole:
        check_states(expected, stores.ledgers, report)
    else:
        report.left_out.append(
            "stock and money against the decisions: the oldest were purged from the log"
        )
    check_replay(app, stores.ledgers, limits.replay_rows_max, report, earlier)


def add_audit(audited: AuditReport, report: CheckReport) -> None:
    """Report the audit's violations under the matching invariants."""
    shown = Counter(violation.check for violation in audited.examples)
    for violation in audited.examples:
        text = f"audit, {violation.check}: {violation.text}"
        report.add(_OF_AUDIT[violation.check], violation.transaction, text)
    for name, count in audited.by_check.items():
        if (rest := count - shown[Check(name)]) > 0:
            report.add(_OF_AUDIT[Check(name)], "", f"audit, {name}: and {rest} more", times=rest)
    report.left_out += [f"audit: {text}" for text in audited.left_out]
