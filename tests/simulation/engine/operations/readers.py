"""A follower of the change feed and an exporter, which read the databases during the faults."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NoReturn, override

from raytx.admin.data.export import export
from raytx.client.changes import Change, Changes
from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.tables import LOG_KIND, StoreSnapshot, service_kind
from raytx.testing.simulation.checks.isolation import TakenExport, differences_of_export
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.values.plain import decode_for_caller
from raytx.wire.ids import began_ms_of
from raytx.wire.log_messages import AppendResult
from raytx.wire.records import Begun, Decided, Decision, Record
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.situations import Situation
from simulation.engine.place import SimulatedPlace

# The delays between a decision and a read. The short ones come before the services apply it.
_READ_AFTER_MS = (0, 0, 2, 30, 300, 3_000)


def plan_readers(cluster: SimulatedCluster) -> None:
    """Plan the reads that the options ask for, and their checks."""
    if not (cluster.options.feed_reads or cluster.options.exports):
        return
    options = cluster.options
    rng = cluster.rng
    exporter = Exporter(cluster)
    follower = Follower(cluster, exporter)

    def stored(records: Iterable[tuple[Record, AppendResult]]) -> None:
        if cluster.faulty and any(isinstance(record, Decided) for record, _ in records):
            if options.feed_reads and rng.hits("feed read at decision", 0.5):
                cluster.after(rng.pick("read after", _READ_AFTER_MS), None, follower.read_some)
            if len(exporter.taken) < options.exports and rng.hits("export at decision", 0.5):
                cluster.after(rng.pick("export after", _READ_AFTER_MS), None, exporter.export)

    cluster.on_stored.append(stored)
    cluster.plan_faults("feed read", options.feed_reads, follower.read_some)
    cluster.plan_faults("export", options.exports, exporter.export)
    if options.feed_reads:
        cluster.final_checks.append(follower.check)
    cluster.final_checks.append(exporter.check)


class Exporter:
    """Exports the state, and compares each export with a serial run up to its position."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.taken: list[TakenExport] = []

    def export(self) -> None:
        cluster = self._cluster
        with TemporaryDirectory() as folder:
            target = Path(folder, "export")
            try:
                made = export(_Place(cluster.stores), cluster.app, target, reveal_secrets=True)
            except DefiniteError as error:
                # An export is refused until every service has run the release's migrations.
                if error.code == ErrorCode.CONFIG and "migration" in error.message:
                    return
                raise
            states = {name: _load(target / service.file) for name, service in made.services.items()}
        cluster.note("export", f"at position {made.position}")
        if cluster.applied.keys() - cluster.ended.keys():
            cluster.reach(Situation.EXPORT_IN_COMMIT)
        # The log has crashed before its sync, so a power cut could still lose this position.
        if made.position <= cluster.stores.last_durable:
            self.taken.append(TakenExport(cluster.app, made.position, made.changes_after, states))

    def check(self) -> None:
        for taken in self.taken:
            for text in differences_of_export(self._cluster, self._cluster.stores, taken):
                self._cluster.violation(Guarantee.SERIALIZABLE, text)


class Follower:
    """Follows the feed as the manual advises, and must see each commit once and in order."""

    def __init__(self, cluster: SimulatedCluster, exporter: Exporter) -> None:
        self._cluster = cluster
        self._exporter = exporter
        # The position of the export that the follower has started from, and the changes since then.
        self._start = 0
        self._seen: list[Change] = []
        # The number of records that were known to be durable when the position last moved.
        self._durable = 0
        self._open("0")

    def read_some(self) -> None:
        """Take a few changes, possibly after a restart from the saved position."""
        rng = self._cluster.rng
        if rng.between("follower restarts", 0, 1):
            self._open(self._feed.position)
        self._read(rng.pick("changes read", (1, 2, None)))

    def check(self) -> None:
        # A position can be lost, and the surviving position can then have expired.
        if not any(self._read(None) for _ in range(3)):
            self._wrong("refuses the position at which its follower was told to continue")
        self._check_up_to(self._cluster.stores.last_durable)

    def _open(self, after: str | None) -> None:
        self._pause = _Pause()
        self._feed = Changes(_Place(self._cluster.stores), after, follow=True, closed=self._pause)

    def _read(self, limit: int | None) -> bool:
        """Take changes until the feed is idle. Return False if it has refused the position."""
        cluster = self._cluster
        before = self._feed.position
        self._pause.is_over = True
        try:
            with suppress(_IdleError):
                for change in islice(self._feed, limit):
                    self._take(change)
        except DefiniteError as error:
            cluster.note("feed", str(error.code))
            if error.code == ErrorCode.POSITION_EXPIRED:
                cluster.reach(Situation.POSITION_EXPIRED)
                self._start_from_export()
            elif error.code == ErrorCode.POSITION_LOST:
                self._go_back(error.message.rpartition(" ")[2])
            else:
                raise
            return False
        if self._feed.position != before:
            self._durable = cluster.stores.last_durable
        return True

    def _take(self, change: Change) -> None:
        cluster = self._cluster
        txn = change.transaction
        cluster.note("change", txn)
        if self._seen and change.position <= self._seen[-1].position:
            self._wrong(f"repeats {txn}, or shows it out of order")
        self._seen.append(change)
        if change.erased and txn not in cluster.erasures.rows:
            self._wrong(f"shows {txn} as erased, although nobody has erased it")
        if change.results_missing and not change.erased:
            log = cluster.stores.read_log()
            if began_ms_of(txn) >= log.watermark_ms and not log.transactions[txn].resolved:
                self._wrong(f"lacks results of {txn}, which has not expired")

    def _start_from_export(self) -> None:
        log = self._cluster.stores.read_log()
        position = _sequence(self._feed.position)
        # A position that is older than an expired batch has outlived the retention period too.
        later = (txn for sequence, txn in self._commits(with_batches=True) if sequence > position)
        if all(began_ms_of(txn) >= log.watermark_ms for txn in later):
            self._wrong(f"says that a commit after {position} has expired, but none has")
        self._check_up_to(min(position, self._durable))
        count = len(self._exporter.taken)
        self._exporter.export()
        for taken in self._exporter.taken[count:]:
            self._start = taken.position
            self._durable = taken.position
            self._seen = []
            self._open(taken.changes_after)

    def _go_back(self, surviving: str) -> None:
        position = _sequence(self._feed.position)
        if position <= self._durable or _sequence(surviving) < self._durable:
            self._wrong(f"has lost record {min(position, self._durable)}, although it was durable")
        self._seen = [
            change for change in self._seen if _sequence(change.position) <= _sequence(surviving)
        ]
        self._open(surviving)

    def _check_up_to(self, end: int) -> None:
        changes = [change for change in self._seen if _sequence(change.position) <= end]
        seen = [(_sequence(change.position), change.transaction) for change in changes]
        due = [commit for commit in self._commits() if self._start < commit[0] <= end]
        if seen != due:
            missing = sorted({*due} - {*seen})
            extra = sorted({*seen} - {*due})
            self._wrong(f"has left out the commits {missing}, and invented {extra}")
        self._check_contents(
            {change.transaction: change for change in changes if not change.erased}
        )

    def _check_contents(self, changes: Mapping[str, Change]) -> None:
        """Compare the changes with what was submitted, and with the callers' outcomes."""
        for record in (stored.record for stored in self._cluster.stores.whole_log()):
            if isinstance(record, Begun) and (change := changes.get(record.transaction)):
                shown = change.flow, change.key, change.input
                self._compare(
                    change, shown, (record.flow, record.key, decode_for_caller(record.input))
                )
        for outcome in (answer.outcome for answer in self._cluster.answers):
            change = changes.get(outcome.transaction)
            if change is None or outcome.transaction in self._cluster.erasures.rows:
                continue
            if outcome.value:
                self._compare(change, change.value, decode_for_caller(outcome.value))
            for result in outcome.results:
                if result.step in change.results or not change.results_missing:
                    due = decode_for_caller(result.result)
                    self._compare(change, change.results.get(result.step), due)

    def _compare(self, change: Change, shown: object, due: object) -> None:
        # NaN is not equal to itself.
        if shown != due and repr(shown) != repr(due):
            self._wrong(f"shows {shown!r} for {change.transaction}, instead of {due!r}")

    def _commits(self, *, with_batches: bool = False) -> Iterator[tuple[int, str]]:
        """The feed lists the children of a batch and its `then`, but not the batch."""
        batches = set()
        for stored in self._cluster.stores.whole_log():
            record = stored.record
            if isinstance(record, Begun) and record.is_batch:
                batches.add(record.transaction)
            is_commit = isinstance(record, Decided) and record.decision is Decision.COMMIT
            if is_commit and (with_batches or record.transaction not in batches):
                yield stored.sequence, record.transaction

    def _wrong(self, text: str) -> NoReturn:
        self._cluster.violation(Guarantee.KEPT, f"the change feed {text}")


class _IdleError(Exception):
    """The feed would now sleep until its next poll."""


class _Pause(threading.Event):
    """Ends a read when the feed would sleep, so that the pause passes in simulated time."""

    is_over = False

    @override
    def wait(self, timeout: float | None = None) -> bool:
        if not self.is_over:
            raise _IdleError
        self.is_over = False
        return False


class _Place(SimulatedPlace):
    """No event happens while a reader runs, so all snapshots show one moment."""

    @contextmanager
    @override
    def read_at_one_moment(self) -> Iterator[Mapping[str, StoreSnapshot]]:
        names = {LOG_KIND: "log"} | {service_kind(name): name for name in self._services}
        with ExitStack() as stack:
            yield {
                kind: stack.enter_context(closing(self._stores.read_sql(name)))
                for kind, name in names.items()
            }


def _load(path: Path) -> dict[str, Any]:
    lines = map(json.loads, path.read_text(encoding="utf-8").splitlines())
    return {line["key"]: line["value"] for line in lines}


def _sequence(position: str | None) -> int:
    return int((position or "0").partition("-")[0])
