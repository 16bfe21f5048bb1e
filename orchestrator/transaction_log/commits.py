"""Reads the committed transactions in the order of their decisions, for the change feed.

The reader takes short snapshots of the stores, and asks no actor, so it never delays a writer. The
log has a flow's results, whereas a saga's results are only in the ledgers.
"""

# ruff: noqa: S608 - queries are made of constants and the names of tables

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.core.flows.progress import FlowProgress
from raytx.orchestrator.transaction_log.positions import FeedPosition, Positions, expired_error
from raytx.rpc.bundling import count_that_fits
from raytx.storage.log_rows import decode_record, load_stored, stored_sizes
from raytx.storage.place import Place
from raytx.storage.tables import StoreSnapshot
from raytx.wire.erasure import ERASED
from raytx.wire.ids import began_ms_of
from raytx.wire.records import Begun, Decided, Decision, FlowRecords, Staged
from raytx.wire.replacements import plain_name

RECORDS_MAX: Final = 4_096
# The size limit for the records of one page, and for its results; a larger commit is read alone.
PAGE_BYTES_MAX: Final = 16 << 20
_AFTER: Final = "FROM records WHERE sequence > ? AND sequence <= ? ORDER BY sequence LIMIT ?"


class FeedCommit(msgspec.Struct, gc=False):
    """A committed transaction; `results` has the encoded result of each step that is available."""

    position: FeedPosition
    begun: Begun
    decided: Decided
    stages: Sequence[Staged]
    results: dict[str, bytes] = {}
    results_missing: bool = False

    @property
    def is_erased(self) -> bool:
        # The ledgers are read later than the log, so they may show an erasure first.
        return self.begun.input == ERASED or ERASED in self.results.values()


class CommitPage(NamedTuple):
    """The next commits, and the position after them. `has_more` if more can be read at once."""

    commits: list[FeedCommit]
    position: FeedPosition
    has_more: bool
    # The sequence at which the feed ends for now.
    until: int


def read_commits(
    place: Place, after: FeedPosition | None, limit: int = RECORDS_MAX, until: int | None = None
) -> CommitPage:
    """Read up to `limit` commits that follow a position, or the oldest ones.

    The page ends at the sequence `until`, or before a saga whose serializable service has yet to
    store its result.

    Raises:
        DefiniteError: E_POSITION_EXPIRED, E_POSITION_LOST, E_STORE_REFUSED.
        IndefiniteError: E_UNREACHABLE if the database does not answer.
        StoreError: if a database fails while it is read.
    """
    with closing(place.read_log()) as log:
        positions = Positions(log)
        start = after or positions.oldest
        positions.check(start)
        if not start.branch and start.sequence and place.losses():
            raise DefiniteError(
                ErrorCode.POSITION_LOST,
                f"after: the number {start.sequence} may predate a failover or restore: give the "
                "position of a change, or the `changes_after` of an export",
            )
        until = log.meta["last_record"] if until is None else min(until, log.meta["last_record"])
        commits, end = _scan(log, positions, start.sequence, until, limit)
        if (count := _count_with_results(place, commits)) < len(commits):
            end = commits[count].position.sequence - 1
            commits = commits[:count]
        has_more = end < until
        _add_results(place, commits)
        if (count := _count_ready(log, commits)) < len(commits):
            end = commits[count].position.sequence - 1
            commits = commits[:count]
            has_more = False
    return CommitPage(commits, positions.at(end), has_more, until)


def _scan(
    log: StoreSnapshot, positions: Positions, after: int, until: int, limit: int
) -> tuple[list[FeedCommit], int]:
    """Return the commits among the next records, and the last sequence that they cover."""
    begun: dict[str, Begun] = {}
    stages: defaultdict[str, list[Staged]] = defaultdict(list)
    decisions: list[tuple[int, Decided]] = []
    end = until
    for end, data in _next_records(log, after, until):
        record = decode_record(data).record
        if type(record) is Begun:
            begun[record.transaction] = record
        elif type(record) is Staged:
            stages[record.transaction].append(record)
        elif type(record) is Decided and record.decision is Decision.COMMIT:
            decisions.append((end, record))
            if len(decisions) == limit:
                break
    older = [decided.transaction for _, decided in decisions if decided.transaction not in begun]
    sizes = stored_sizes(log, older)

    def size_of(entry: tuple[int, Decided]) -> int:
        _, decided = entry
        return sizes[decided.transaction]

    count = count_that_fits(decisions, size_of, PAGE_BYTES_MAX)
    if count < len(decisions):
        end = decisions[count][0] - 1
        decisions = decisions[:count]
        older = [
            decided.transaction for _, decided in decisions if decided.transaction not in begun
        ]
    loaded = load_stored(log, older) if older else ()
    for stored in loaded:
        txn = stored.begun.transaction
        begun[txn] = stored.begun
        stages[txn] = stored.flow.stages if stored.flow else []
    if gone := [sequence for sequence, decided in decisions if decided.transaction not in begun]:
        # Only a purge by an earlier release leaves this to be found out here.
        raise expired_error(positions.at(after), positions.at(gone[-1]))
    return [
        FeedCommit(
            positions.at(sequence),
            begun[decided.transaction],
            decided,
            stages.get(decided.transaction, ()),
        )
        for sequence, decided in decisions
        # A batch changes nothing by itself, and its input is a copy of those of its children.
        if not begun[decided.transaction].is_batch
    ], end


def _next_records(log: StoreSnapshot, after: int, until: int) -> list[tuple[int, bytes]]:
    if after >= until:
        return []
    sizes = log.rows(f"SELECT length(data) {_AFTER}", (after, until, RECORDS_MAX))
    count = count_that_fits(sizes, lambda row: row[0], PAGE_BYTES_MAX)
    return log.rows(f"SELECT sequence, data {_AFTER}", (after, until, count))


def _count_with_results(place: Place, commits: list[FeedCommit]) -> int:
    """Count the leading commits whose results in the ledgers fit into one page."""
    sizes: Counter[str] = Counter()
    for txn, size in _ledger_rows(place, commits, "txn, length(result)"):
        sizes[txn] += size
    return count_that_fits(
        commits, lambda commit: sizes[commit.decided.transaction], PAGE_BYTES_MAX
    )


def _add_results(place: Place, commits: list[FeedCommit]) -> None:
    rows = _ledger_rows(place, commits, "txn, step, result")
    stored = {(txn, step): result for txn, step, result in rows if result}
    for commit in commits:
        decided = commit.decided
        txn = commit.decided.transaction
        if decided.flow is not None:
            commit.results = _logged_results(commit)
            continue
        steps = _steps_of(decided.outline)
        commit.results = {
            plain_name(step): stored[txn, step] for step in steps if (txn, step) in stored
        }
        # The first releases did not log the steps.
        commit.results_missing = not steps or len(commit.results) < len(steps)


def _logged_results(commit: FeedCommit) -> dict[str, bytes]:
    decided = commit.decided
    assert decided.flow is not None
    if not commit.begun.is_flow:
        return {plain_name(answer.step): answer.result for answer in decided.flow.answers}
    outcome = FlowProgress(FlowRecords(list(commit.stages))).committed(decided, 0, applied=True)
    return {result.step: result.result for result in outcome.results}


def _ledger_rows(place: Place, commits: list[FeedCommit], columns: str) -> Iterator[Any]:
    by_outline: defaultdict[str, list[str]] = defaultdict(list)
    for commit in commits:
        if commit.decided.flow is None and commit.begun.input != ERASED:
            by_outline[commit.decided.outline].append(commit.decided.transaction)
    by_service: defaultdict[str, list[str]] = defaultdict(list)
    for outline, ids in by_outline.items():
        for service in set(_steps_of(outline).values()):
            by_service[service] += ids
    for service, ids in by_service.items():
        with closing(place.read_service(service)) as store:
            yield from store.rows_in(
                f"SELECT {columns} FROM {store.prefix}ledger WHERE txn IN", ids
            )


def _count_ready(log: StoreSnapshot, commits: list[FeedCommit]) -> int:
    """Count the commits before the first one whose missing results are still to come."""
    for index, commit in enumerate(commits):
        txn = commit.decided.transaction
        if not commit.results_missing or began_ms_of(txn) < log.meta["watermark_ms"]:
            continue
        is_open = not log.value("SELECT ended_sequence FROM transactions WHERE txn = ?", (txn,))
        if is_open and commit.decided.execution:
            return index
    return len(commits)


@lru_cache(maxsize=256)
def _steps_of(outline: str) -> dict[str, str]:
    """Return the service of each step in a `Saga.outline`."""
    return dict(item.split("@") for item in outline.split())
