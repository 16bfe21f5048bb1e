"""Finds the flows whose share of aborts has jumped after a recent deploy.

The log is the only evidence, so a jump is still reported after a restart or a rollback, until its
transactions have been redriven. Cancelled transactions do not count. A subflow's child cannot be
redriven, so its jump points at the parents that it has aborted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from math import sqrt
from typing import Final, NamedTuple

from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.redrive_rules import has_cancel
from raytx.orchestrator.transaction_log.queries import TransactionQuery, TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.place import DeployedRelease
from raytx.wire.subflows import PARENT_LABEL

SHOWN_MS: Final = 24 * 3_600_000
# The first minutes of a release are also judged alone, because later orders would dilute a backlog
# that it has refused. Only in these minutes is an outage blamed on it.
FIRST_MS: Final = 10 * 60_000
DEPLOYS_MAX: Final = 4
SAMPLE_MAX: Final = 200
# A jump needs this many aborts after the deploy, and this many decisions before it.
COUNT_MIN: Final = 5
# The share must rise by this much, and by more standard errors than chance would explain.
RISE_MIN = 0.1
STANDARD_ERRORS_MIN = 3.0
_ABORTED: Final = ("aborted", "aborting")
_DECIDED: Final = (*_ABORTED, "committed", "committing")

Sample = Sequence[TransactionSummary]


class AbortJump(NamedTuple):
    flow: str
    deployed_ms: int
    # The release under which the share was still normal.
    good: DeployedRelease
    share_before: float
    aborted: int
    decided: int
    # The latest abort with the code whose share has risen most.
    example: TransactionSummary
    # The transactions to redrive began in this period, in Unix ms. It has no end (0) while the
    # running release aborts them too.
    since_ms: int
    until_ms: int
    # For a subflow's child, the flow and the code of the parents that it has aborted.
    parents: tuple[str, str] | None = None

    @property
    def orders(self) -> tuple[str, str]:
        """The flow and the code of the transactions to redrive."""
        return self.parents or (self.flow, self.example.code)

    @property
    def kind(self) -> AbortKind:
        return abort_kind(self.example.code, self.example.message)


def abort_jumps(
    log: LogReader, releases: Sequence[DeployedRelease], now_ms: int
) -> Iterator[AbortJump]:
    jumps = list(_all_jumps(log, releases, now_ms))
    own = {(jump.orders, jump.deployed_ms) for jump in jumps if not jump.parents}
    return (jump for jump in jumps if (jump.parents, jump.deployed_ms) not in own)


def _all_jumps(
    log: LogReader, releases: Sequence[DeployedRelease], now_ms: int
) -> Iterator[AbortJump]:
    ends_ms = [*(release.deployed_ms for release in releases[2:]), 0]
    deploys = [
        (good, release.deployed_ms, end_ms)
        for good, release, end_ms in zip(releases, releases[1:], ends_ms, strict=False)
        if now_ms - release.deployed_ms < SHOWN_MS
    ]
    if not deploys:
        return
    for flow in log.names("saga"):
        decisions = _Decisions(log, flow)
        lasting = set[str]()
        for good, deployed_ms, end_ms in deploys[-DEPLOYS_MAX:]:
            jump = _jump(decisions, good, deployed_ms, end_ms, releases[-1].deployed_ms)
            if jump is None or jump.example.code in lasting:
                continue
            # If the aborts go on although the good release is back, the deploy was not their cause.
            is_cleared = not jump.until_ms and good.identity == releases[-1].identity
            if not is_cleared and _has_orders_left(log, jump):
                if not jump.until_ms:
                    lasting.add(jump.example.code)
                yield jump


def has_jumped(before: Sample, after: Sample) -> bool:
    if min(len(before), _aborts(after)) < COUNT_MIN:
        return False
    share = _share([*before, *after])
    error = sqrt(share * (1 - share) * (1 / len(before) + 1 / len(after)))
    return _share(after) - _share(before) >= max(RISE_MIN, STANDARD_ERRORS_MIN * error)


def _jump(
    decisions: _Decisions, good: DeployedRelease, deployed_ms: int, end_ms: int, running_ms: int
) -> AbortJump | None:
    """Judge the release that ran from `deployed_ms` until `end_ms`, or still runs if that is 0."""
    first_end_ms = min(deployed_ms + FIRST_MS, end_ms or deployed_ms + FIRST_MS)
    ends_ms = [
        until_ms
        for until_ms in dict.fromkeys((end_ms, first_end_ms))
        if len(decisions.between(deployed_ms, until_ms, _ABORTED)) >= COUNT_MIN
    ]
    before = decisions.between(good.deployed_ms, deployed_ms) if ends_ms else []
    if ends_ms and len(before) < COUNT_MIN:
        before = decisions.between(0, deployed_ms)
    for until_ms in ends_ms:
        after = _blamed(decisions.between(deployed_ms, until_ms), deployed_ms)
        if not has_jumped(before, after):
            continue
        aborts = _risen_most(before, after)
        lasts = not end_ms or has_jumped(before, decisions.between(running_ms, 0))
        jump = AbortJump(
            decisions.flow,
            deployed_ms,
            good,
            _share(before),
            _aborts(after),
            len(after),
            aborts[0],
            since_ms=min(deployed_ms, *(one.began_ms for one in aborts)),
            until_ms=0 if lasts else end_ms,
        )
        is_child = PARENT_LABEL in jump.example.labels
        return _with_parents(decisions.log, jump, aborts) if is_child else jump
    return None


def _with_parents(log: LogReader, jump: AbortJump, children: Sample) -> AbortJump | None:
    """Return None if no parent has aborted because of these children."""
    ids = [one.labels[PARENT_LABEL] for one in children if PARENT_LABEL in one.labels]
    aborted = [
        (parent.begun, parent.decided.code)
        for parent in log.load([], ids)
        # A subflow's service has the name of its `do`.
        if parent.decided and parent.decided.code and parent.decided.service == jump.flow
    ]
    if not aborted:
        return None
    ((parents, _),) = Counter((begun.flow, code) for begun, code in aborted).most_common(1)
    since_ms = min(jump.since_ms, *(begun.began_ms for begun, _ in aborted))
    return jump._replace(parents=parents, since_ms=since_ms)


class _Decisions:
    """The decided transactions of one flow. Successive deploys ask for the same periods."""

    def __init__(self, log: LogReader, flow: str) -> None:
        self.log = log
        self.flow = flow
        self._find = cache(log.find)

    def between(self, since_ms: int, until_ms: int, states: Sequence[str] = _DECIDED) -> Sample:
        """Sample the decisions of a period, newest first. An `until_ms` of 0 leaves it open."""
        # The log is indexed by the time at which a transaction began, which may be much earlier.
        periods = [(since_ms, until_ms), *([(0, since_ms)] if since_ms else [])]
        return [
            one
            for period in periods
            for one in self._begun_in(*period, states)
            if one.decided_ms >= since_ms
            and not 0 < until_ms <= one.decided_ms
            and one.code != ErrorCode.CANCELLED
        ][:SAMPLE_MAX]

    def _begun_in(self, since_ms: int, until_ms: int, states: Sequence[str]) -> Sample:
        last_ms = until_ms - 1 if until_ms else None
        queries = (
            TransactionQuery(
                state, self.flow, since_ms=since_ms, until_ms=last_ms, limit=SAMPLE_MAX
            )
            for state in states
        )
        found = (one for query in queries for one in self._find(query))
        return sorted(found, key=lambda one: one.transaction, reverse=True)[:SAMPLE_MAX]


def _has_orders_left(log: LogReader, jump: AbortJump) -> bool:
    """Whether some aborts are neither redriven nor withdrawn. A redrive takes the newest last."""
    flow, code = jump.orders
    query = TransactionQuery(
        flow=flow,
        code=code,
        since_ms=jump.since_ms,
        until_ms=jump.until_ms or None,
        limit=SAMPLE_MAX,
    )
    aborts = log.find(query)
    bound = log.bound_to([one.key for one in aborts])
    return any(
        bound.get(one.key) == one.transaction
        and not (jump.until_ms and has_cancel(log.all_acts(one.transaction)))
        for one in aborts
    )


def _blamed(sample: Sample, deployed_ms: int) -> Sample:
    """Leave out the timeouts of the restart itself, and those of a later outage."""
    return [
        one
        for one in sample
        if abort_kind(one.code, one.message) is not AbortKind.OUTAGE
        or 0 <= one.began_ms - deployed_ms < FIRST_MS
    ]


def _risen_most(before: Sample, after: Sample) -> Sample:
    then, now = (Counter(one.code for one in sample if one.code) for sample in (before, after))
    code = max(now, key=lambda code: now[code] / len(after) - then[code] / len(before))
    return [one for one in after if one.code == code]


def _aborts(sample: Sample) -> int:
    return sum(bool(one.code) for one in sample)


def _share(sample: Sample) -> float:
    return _aborts(sample) / len(sample)
