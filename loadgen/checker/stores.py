"""The checker's input: the services' databases, and the log's transactions in record order.

The log serves as an independent oracle, so only its records are read. The log's own index and
verification are not used.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import msgspec

from raytx.application.app import App
from raytx.application.participant import LedgerRow
from raytx.errors import config_error
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.orchestrator.transaction_log.reader import LogReader, StoredRecord
from raytx.storage.engines import place_at
from raytx.wire import records
from raytx.wire.ids import epoch_of, oldest_id, partition_of, partition_of_key
from raytx.wire.records import Begun, Decided, Decision, Signalled, Staged, Woken


@runtime_checkable
class LedgerView(Protocol):
    """The part of a service's database that the checker reads; `StoreReader` implements it."""

    def rows(self, transaction: str | None = None) -> Iterator[LedgerRow]:
        """Yield all rows, or those of one transaction, in id order."""

    def rows_of(self, transactions: Sequence[str]) -> Iterator[LedgerRow]: ...

    def state(self) -> Mapping[str, Any]: ...

    def epochs(self) -> dict[int, int]:
        """Return the highest epoch seen for each partition."""

    def purged(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class Stores:
    """Snapshots of all stores.

    The log is read last, so that it contains the transaction of every ledger row.

    `settled_sequence` is the log's last record before the ledgers were opened. The ledgers may not
    show transactions that ended later.
    """

    log: LogReader
    ledgers: Mapping[str, LedgerView]
    settled_sequence: int = sys.maxsize


@contextmanager
def open_stores(data_dir: Path, app: App) -> Iterator[Stores]:
    """Open the stores of a data directory read-only.

    Transactions that end while the stores are opened count as open.

    Raises:
        DefiniteError: E_STORE_REFUSED when one cannot be read; E_CONFIG when a service's reader
            shows no state.
    """
    place = place_at(data_dir)
    with ExitStack() as stack:
        with closing(LogReader(place.read_log())) as earlier:
            settled_sequence = earlier.last_record
        ledgers: dict[str, LedgerView] = {}
        for name, service in app.by_service.items():
            reader = stack.enter_context(closing(service.reader(place.read_service(name))))
            if not isinstance(reader, LedgerView):
                raise config_error(f"cannot check service {name!r} without access to its state")
            ledgers[name] = reader
        log = stack.enter_context(closing(LogReader(place.read_log())))
        yield Stores(log, ledgers, settled_sequence)


OnDecided = Callable[[Begun, Decision], None]


class FlowFacts(msgspec.Struct):
    """What a flow's records say about its steps and waits.

    Each method applies one record. It returns the reason why the record is illegal, or "" if the
    record is legal.
    """

    stages: int = 0
    # All steps that may have a ledger row, except locking steps of an aborted or earlier execution.
    steps: set[str] = set()
    # For a committed flow, the steps that commit and the steps that are performed afterwards.
    commits: set[str] = set()
    # The time at which each step was abandoned, by the shard's clock.
    abandoned_ms: dict[str, int] = {}
    # The (event, item) pair that the flow is waiting for, and the pairs of all events that were
    # stored for the flow.
    wait: tuple[str, str] | None = None
    events: set[tuple[str, str]] = set()
    # The names of the events that end the wait, if the flow is in `tx.receive`.
    any_of: tuple[str, ...] = ()

    def stage(self, record: Staged) -> str:
        is_next = record.number == self.stages and self.wait is None
        self.stages = record.number + 1
        self.steps.update(step.name for step in record.steps)
        self.abandoned_ms |= dict.fromkeys(record.abandoned, record.at_ms)
        self.wait = None if record.wait is None else (record.wait.event, record.wait.item)
        self.any_of = record.wait.any_of if record.wait else ()
        return "" if is_next else f"stage {record.number} is not the next one, or the flow sleeps"

    def signal(self, record: Signalled) -> str:
        is_new = (record.event, record.item) not in self.events
        self.events.add((record.event, record.item))
        return "" if is_new else "the event is already stored"

    def wake(self, record: Woken, *, is_cancelled: bool) -> str:
        wait = self.wait
        self.wait = None
        if wait is None or record.stage != self.stages - 1:
            return f"its flow does not sleep in stage {record.stage}"
        if self.any_of:
            has_event = any(event in self.any_of for event, _ in self.events)
            return "it has no event" if record.by_event and not has_event else ""
        if not is_cancelled and record.by_event != (wait in self.events):
            return "it has no event" if record.by_event else "its event had arrived in time"
        return ""


class OwnStages(msgspec.Struct, frozen=True):
    """The stages that a saga can have too: a delay, and when it has replaced each step."""

    is_delayed: bool = False
    replaced_ms: dict[str, int] = {}


_NO_STAGES = OwnStages()


class Logged(msgspec.Struct, gc=False):
    """One transaction, as the log's records describe it.

    Times are the log's Unix ms. A time is 0 if the transaction has not reached that point.
    """

    transaction: str
    key: str
    saga: str
    business_key: str
    begun_ms: int
    decision: Decision | None = None
    decided_ms: int = 0
    ended_ms: int = 0
    parked: bool = False
    # Steps that an operator has resolved, and that no ledger confirms yet.
    resolved: frozenset[str] = frozenset()
    # Whether the transaction ended while the stores were being opened.
    moving: bool = False
    flow: FlowFacts | None = None
    # Most transactions share this one object, which saves memory.
    stages: OwnStages = _NO_STAGES

    @property
    def committed(self) -> bool:
        return self.decision is Decision.COMMIT

    @property
    def aborted(self) -> bool:
        return self.decision is Decision.ABORT

    def abandoned_ms(self, step: str) -> int:
        """Return when the step was abandoned, or 0 if it was not.

        From that time on, the step may be rolled back without a decision.
        """
        return (self.flow.abandoned_ms if self.flow else self.stages.replaced_ms).get(step, 0)

    def commits(self, step: str) -> bool:
        """Return whether the step must take effect; an abandoned step must not."""
        is_kept = step in self.flow.commits if self.flow else not self.abandoned_ms(step)
        return self.committed and is_kept

    def __str__(self) -> str:
        if self.decision is None:
            return "PREPARING"
        if self.committed:
            return "COMMITTED" if self.ended_ms else "COMMITTING"
        return "ABORTED" if self.ended_ms else "ABORTING"


class Transactions:
    """The transactions of a log. `whole` is true if nothing was purged from the log.

    `by_id` lists the transactions in the order in which they began, and `by_key` has the first
    transaction of each key, or its latest redrive. `open` includes the transactions that ended
    while the stores were being opened.
    """

    def __init__(self) -> None:
        self.by_id: dict[str, Logged] = {}
        self.by_key: dict[str, Logged] = {}
        self.open: dict[str, Begun] = {}
        self.whole = True


def read_log(stores: Stores, report: CheckReport, on_decided: OnDecided) -> Transactions:
    """Return all transactions of a log, checking the records' legality, uniqueness and epochs.

    `on_decided` gets each Begun record with its decision, in the order of the decisions.
    """
    reading = _Reading(stores, report, on_decided)
    for stored in stores.log.records():
        reading.take(stored)
    report.counts["transactions"] = len(reading.found.by_id)
    return reading.found


def check_epochs(stores: Stores, report: CheckReport) -> None:
    """Check that no service has seen an epoch that the log never assigned."""
    given = stores.log.epochs()
    for service, ledger in stores.ledgers.items():
        for partition, epoch in ledger.epochs().items():
            if epoch > (most := given.get(partition, 0)):
                seen = f"it has seen epoch {epoch} of partition {partition}"
                report.add(
                    Invariant.FENCED, service, f"{seen}, but the log assigned at most {most}"
                )


class _Reading:
    def __init__(self, stores: Stores, report: CheckReport, on_decided: OnDecided) -> None:
        log = stores.log
        self._settled_sequence = stores.settled_sequence
        self.found = Transactions()
        self._report = report
        self._on_decided = on_decided
        self._given = log.epochs()
        self._highest: dict[int, int] = {}
        self._purged_below = oldest_id(log.watermark_ms)
        self._undecided: dict[str, Begun] = {}

    def take(self, stored: StoredRecord) -> None:
        if not self._report.counts["records"] and stored.sequence != 1:
            self.found.whole = False
        self._report.counts["records"] += 1
        record = stored.record
        if isinstance(record, Begun):
            self._begun(record, stored)
            return
        known = self.found.by_id.get(record.transaction)
        if known is None:
            if record.transaction >= self._purged_below:
                self._illegal(stored, "its transaction never began")
        elif known.ended_ms and not (
            known.resolved and isinstance(record, (records.Parked, records.Act))
        ):
            self._illegal(stored, "its transaction has already ended")
        else:
            self._advance(known, stored)

    def _advance(self, known: Logged, stored: StoredRecord) -> None:
        record = stored.record
        if isinstance(record, Decided):
            self._decided(known, record, stored)
        elif isinstance(record, records.Ended):
            self._ended(known, stored)
        elif isinstance(record, (records.Parked, records.Resolved)):
            self._parked(known, record, stored)
        elif isinstance(record, (Staged, Woken, Signalled)):
            if problem := self._flow_record(known, record):
                self._illegal(stored, problem)
        elif isinstance(record, records.CancelledKey):
            self._illegal(stored, "it must be stored as the records that it stands for")

    def _begun(self, record: Begun, stored: StoredRecord) -> None:
        transaction = record.transaction
        if transaction in self.found.by_id:
            self._illegal(stored, "its transaction has already begun")
            return
        self._check_identity(record)
        # Intern the strings to save memory.
        flow = sys.intern(record.flow)
        business_key = record.key if record.business_key == record.key else record.business_key
        logged = Logged(transaction, record.key, flow, business_key, stored.at_ms)
        logged.flow = FlowFacts() if record.is_flow else None
        logged.stages = OwnStages(is_delayed=True) if record.start_ms else _NO_STAGES
        other = self.found.by_key.setdefault(record.key, logged)
        if other.transaction == record.redrive_of and other.aborted:
            self.found.by_key[record.key] = logged
        elif other is not logged:
            text = f"key {record.key!r} is bound to {other.transaction} and to {transaction}"
            self._report.add(Invariant.EXACTLY_ONCE, record.key, text)
        self.found.by_id[transaction] = logged
        self.found.open[transaction] = self._undecided[transaction] = record

    def _check_identity(self, record: Begun) -> None:
        fenced = partial(self._report.add, Invariant.FENCED, record.transaction)
        partition = partition_of(record.transaction)
        epoch = epoch_of(record.transaction)
        began = f"it began in epoch {epoch} of partition {partition}"
        if partition != partition_of_key(record.key):
            fenced(
                f"it belongs to partition {partition}, but its key belongs to "
                f"{partition_of_key(record.key)}"
            )
        if epoch < (highest := self._highest.get(partition, 0)):
            fenced(f"{began} after one in epoch {highest}", weight=highest - epoch)
        if epoch > self._given.get(partition, 0):
            fenced(f"{began}, which the log never assigned")
        self._highest[partition] = max(highest, epoch)

    def _decided(self, known: Logged, record: Decided, stored: StoredRecord) -> None:
        if known.decision is not None:
            text = (
                f"record {stored.sequence} decides {record.decision.name}, "
                f"but {known.decision.name} was decided before"
            )
            self._report.add(Invariant.DECIDED, known.transaction, text)
            return
        known.decided_ms = stored.at_ms
        known.decision = record.decision
        if known.flow is not None and record.flow is not None:
            performs = {step.name for step in record.flow.performs}
            known.flow.steps |= performs | {step.name for step in record.flow.locking}
            known.flow.commits = performs | set(record.commits or ())
        self._on_decided(self._undecided.pop(known.transaction), record.decision)

    def _flow_record(self, known: Logged, record: Staged | Woken | Signalled) -> str:
        """Apply a flow's record; return the reason if the record is illegal."""
        if known.flow is None and isinstance(record, Staged) and record.replaces:
            added = dict.fromkeys(record.abandoned, record.at_ms)
            known.stages = OwnStages(known.stages.is_delayed, known.stages.replaced_ms | added)
            return "" if known.decision is None else f"its transaction is already {known}"
        if known.flow is None:
            is_delay = known.stages.is_delayed and not isinstance(record, Signalled)
            return "" if is_delay else "its transaction is not a flow"
        if isinstance(record, Woken):
            self._report.counts["woken_by_event" if record.by_event else "woken_without_event"] += 1
            return known.flow.wake(record, is_cancelled=known.decision is not None)
        if known.decision is not None:
            return f"its transaction is already {known}"
        return known.flow.stage(record) if isinstance(record, Staged) else known.flow.signal(record)

    def _parked(
        self, known: Logged, record: records.Parked | records.Resolved, stored: StoredRecord
    ) -> None:
        """Apply a Parked or Resolved record. A resolution must agree with the decision."""
        if isinstance(record, records.Parked):
            if not record.is_wait:
                known.parked = bool(record.code)
                known.resolved -= {record.step}
            return
        if record.decision is not known.decision:
            self._illegal(stored, f"it says {record.decision.name}, but its transaction is {known}")
        known.parked = False
        known.resolved |= {record.step}

    def _ended(self, known: Logged, stored: StoredRecord) -> None:
        if known.decision is None:
            self._illegal(stored, "it ends before a decision")
        known.ended_ms = stored.at_ms
        known.moving = stored.sequence > self._settled_sequence
        if not known.moving:
            self.found.open.pop(known.transaction, None)

    def _illegal(self, stored: StoredRecord, text: str) -> None:
        transaction = stored.record.transaction
        kind = type(stored.record).__name__
        self._report.add(Invariant.LEGAL, transaction, f"record {stored.sequence} ({kind}): {text}")
