"""Groups the recent failures by cause, so that refusals cannot push a bug out of sight."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.admin.message_details import Raised, exception_in
from raytx.admin.transactions.folding import order_of
from raytx.orchestrator.transaction_log.older_aborts import AbortCodes
from raytx.orchestrator.transaction_log.queries import (
    LIMIT_MAX,
    TransactionQuery,
    TransactionSummary,
)
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.undone_work import is_failure
from raytx.values.redaction import as_written, redact
from raytx.wire.records import Parked

# The number of transactions that each search reads first. `older_aborts` finds any others.
READ_MAX: Final = 200
# The most searches for the causes that too many newer aborts would hide.
PROBES_MAX: Final = 50
# An abort is recent if it happened at most this long before the newest failure.
RECENT_MS: Final = 24 * 3_600_000
# For this long after a bug, the overview's headline does not say that all is well.
FRESH_MS: Final = 15 * 60_000


class Cause(NamedTuple):
    """What a group of failures has in common. It omits messages, which quote each order's data."""

    kind: AbortKind
    is_parked: bool
    saga: str
    code: str
    service: str
    exception: str
    place: str


class Failure(NamedTuple):
    at_ms: int
    transaction: str
    key: str
    step: str
    message: str
    began_ms: int


class FailureGroup(NamedTuple):
    cause: Cause
    newest: Failure
    transactions: int
    # Whether the count is only a lower bound, which the overview marks with a "+".
    may_have_more: bool
    # If the aborts were too many to read, the later start of the period for which they are counted.
    since_ms: int = 0


class RecentFailures(NamedTuple):
    """Redacted groups: bugs, then parked work, outages and business, each newest first.

    They count all parked work, and the aborts since `since_ms`. If there were too many to read, a
    cause may be missing if all of its transactions began by `cut_ms`.
    """

    groups: list[FailureGroup]
    since_ms: int = 0
    cut_ms: int = 0


def recent_failures(log: LogReader) -> RecentFailures:
    # Each of raytx's own codes has a search to itself, in which no refusals compete.
    codes = list(filter(is_failure, log.names("code")))
    pages = {AbortCodes(code): _newest(log, code=code) for code in codes}
    refusals = AbortCodes(other_than=tuple(codes))
    pages[refusals] = _newest(log, state="aborted")
    aborting = log.find(TransactionQuery(state="aborting", limit=LIMIT_MAX))
    parked = _newest(log, parked=True)
    first = [txn for page in (*pages.values(), aborting, parked) for txn in page]
    since_ms = max((one.at_ms for txn in first for _, one in _failures_of(txn)), default=0)
    since_ms -= RECENT_MS
    older = {
        selected: log.older_aborts(selected, page[-1].transaction, since_ms)
        for selected, page in pages.items()
        if len(page) == READ_MAX
    }
    cuts_ms = {selected.only: one.cut_ms for selected, one in older.items()}
    found = [txn for one in older.values() for txn in one.found] + first
    for query in islice(_probes(log, cuts_ms, found), PROBES_MAX):
        found += log.find(replace(query, since_ms=max(since_ms, 0)))
    by_cause: defaultdict[Cause, dict[str, Failure]] = defaultdict(dict)
    for cause, failure in _by_order(log, _without_redriven(log, found)):
        if cause.is_parked or failure.at_ms >= since_ms:
            by_cause[cause][failure.transaction] = failure
    groups = []
    for cause, members in by_cause.items():
        cut_ms = cuts_ms.get(cause.code if cause.code in codes else "", 0)
        if cause.is_parked:
            cut_ms = parked[-1].began_ms if len(parked) == READ_MAX else 0
        groups.append(_group(cause, members.values(), cut_ms))
    return RecentFailures(sorted(groups, key=_urgency), since_ms, max(cuts_ms.values(), default=0))


def fresh_bugs(groups: list[FailureGroup], now_ms: int) -> int:
    """Count the bugs that have occurred within `FRESH_MS`."""
    bugs = (group for group in groups if group.cause.kind is AbortKind.BUG)
    return sum(now_ms - bug.newest.at_ms < FRESH_MS for bug in bugs)


def raised_in(code: str, message: str) -> Raised:
    """Return the exception that a failure's message describes; empty if there is none."""
    return exception_in(message) if is_failure(code) else Raised()


def _newest(log: LogReader, **filters: Any) -> list[TransactionSummary]:
    return log.find(TransactionQuery(**filters, limit=READ_MAX))


def _probes(
    log: LogReader, cuts_ms: Mapping[str, int], found: Sequence[TransactionSummary]
) -> Iterator[TransactionQuery]:
    """Yield a search for one abort of each flow, service or refusal that a cut may have hidden."""
    for code, cut_ms in cuts_ms.items():
        if not cut_ms:
            continue
        hidden = TransactionQuery(state="aborted", parked=False, until_ms=cut_ms, limit=1)
        if not code:
            unseen = set(log.names("code")).difference(txn.code for txn in found)
            yield from (replace(hidden, code=name) for name in sorted(unseen))
            continue
        seen = [txn for txn in found if txn.code == code]
        services = set(log.names("service")).difference(txn.service for txn in seen)
        flows = set(log.names("saga")).difference(txn.flow for txn in seen)
        yield from (replace(hidden, code=code, service=name) for name in sorted(services))
        yield from (replace(hidden, code=code, flow=name) for name in sorted(flows))


def _without_redriven(log: LogReader, found: list[TransactionSummary]) -> list[TransactionSummary]:
    """An abort that has lost its key was redriven. Of two summaries, the later one counts."""
    unique = {txn.transaction: txn for txn in found}.values()
    current = set(log.bound_to([txn.key for txn in unique]).values())
    return [txn for txn in unique if txn.transaction in current]


def _group(cause: Cause, members: Collection[Failure], cut_ms: int) -> FailureGroup:
    newest = max(members)
    newest = newest._replace(key=as_written(newest.key), message=redact(newest.message))
    shown = cause._replace(place=redact(cause.place))
    count = sum(one.began_ms > cut_ms for one in members)
    if cause.is_parked or not count:
        return FailureGroup(shown, newest, len(members), may_have_more=bool(cut_ms))
    return FailureGroup(shown, newest, count, may_have_more=False, since_ms=cut_ms)


def _by_order(log: LogReader, listed: list[TransactionSummary]) -> list[tuple[Cause, Failure]]:
    """Count a subflow's failure for its order, and only if it is news that needs attention."""
    children = [txn for txn in listed if order_of(txn)]
    orders = log.summaries(list({order_of(child) for child in children}))
    failures = [pair for txn in listed if order_of(txn) not in orders for pair in _failures_of(txn)]
    with_bug = {failure.transaction for cause, failure in failures if cause.kind is AbortKind.BUG}
    parked = {failure.transaction for cause, failure in failures if cause.is_parked}
    for child in children:
        if (order := orders.get(order_of(child))) is None:
            continue
        for cause, failure in _failures_of(child):
            is_new_bug = cause.kind is AbortKind.BUG and order.transaction not in with_bug
            if is_new_bug or (cause.is_parked and order.transaction not in parked):
                key = order.business_key or order.key
                failures.append((cause, failure._replace(transaction=order.transaction, key=key)))
    return failures


def _failures_of(txn: TransactionSummary) -> Iterator[tuple[Cause, Failure]]:
    reasons: list[tuple[Parked | TransactionSummary, int, bool]] = [(txn, txn.decided_ms, False)]
    reasons += [(step, step.at_ms, True) for step in txn.parked_steps]
    for reason, at_ms, is_parked in reasons:
        if code := reason.code:
            kind = abort_kind(code, reason.message)
            raised = raised_in(code, reason.message)
            key = txn.business_key or txn.key
            message = raised.text or reason.message
            yield (
                Cause(kind, is_parked, txn.flow, code, reason.service, raised.type, raised.place),
                Failure(at_ms, txn.transaction, key, reason.step, message, txn.began_ms),
            )


def _urgency(group: FailureGroup) -> tuple[bool, bool, bool, int]:
    kind = group.cause.kind
    is_parked = group.cause.is_parked
    return kind is not AbortKind.BUG, not is_parked, kind is AbortKind.BUSINESS, -group.newest.at_ms
