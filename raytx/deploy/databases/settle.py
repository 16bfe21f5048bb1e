"""Finishes the votes in the services' own databases, for `raytx settle`.

A vote is finished by a stored decision, by a receipt of its execution in another database, or by an
operator's explicit choice. An undecided flow is aborted only if the deployment is stopped and the
log cannot have lost the flow's decision. Such a flow gets E_CANCELLED, and only its votes are
rolled back at once; the next start rolls back its steps at providers and in raytx's state. Records
are durable before any vote is touched, so an interrupted settlement can be repeated.

A flow with a database that commits last may have its decision there. It stays in doubt while that
database is silent, and no operator can answer in its place.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from enum import StrEnum
from typing import Final, NamedTuple
from uuid import uuid4

import msgspec

from raytx.actors.database_service import DatabaseService
from raytx.actors.runtime.databases.protocol.entries import decision_in
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId
from raytx.application.app import App
from raytx.definitions.settings import make_settings
from raytx.deploy.databases.open_votes import note_votes
from raytx.deploy.databases.own_databases import (
    ServiceDatabases,
    deployed_databases,
    open_database,
    refuse_connected_original,
)
from raytx.deploy.processes.leftovers import (
    clean_up,
    may_still_be_connected,
    refuse_surviving_actors,
)
from raytx.deploy.record import await_confirmation
from raytx.deploy.successor import check_successor
from raytx.errors import ErrorCode, InvariantViolation, invalid_input, unreachable_error
from raytx.orchestrator.core.commit.inquiries import answer_stored
from raytx.orchestrator.core.commit.parking import parked_code
from raytx.orchestrator.core.policy.loss_rules import may_adopt
from raytx.orchestrator.core.recovery.in_doubt import records_to_adopt
from raytx.orchestrator.transaction_log.lost_work import is_unstarted_backup
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.place import UNCONFIRMED, Place
from raytx.storage.tables import StoreError
from raytx.telemetry.event_log import log_event
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import AppendRequest, AppendStatus, EpochRecord, deciders_of
from raytx.wire.messages import SCHEMA_VERSION, Inquiry, epoch_of_execution, first_execution
from raytx.wire.reasons import Reason
from raytx.wire.records import (
    WHOLE_TRANSACTION,
    Decided,
    Decision,
    FlowEnd,
    Parked,
    Record,
    StoredTransaction,
)
from raytx.wire.runs import of_fence

_NO_SHARD: Final = -1
_ABORTED: Final = "aborted by `raytx settle` while the deployment was stopped"
_UNATTENDED: Final = (
    "the deployment counts as running, but no instance or supervisor answers: start one, or run "
    "`raytx down` and then `raytx settle`"
)
_PROVEN: Final = "a database has committed it, but the log has lost the decision"

_DECISION: Final = msgspec.msgpack.Decoder(Decided)


class Fate(StrEnum):
    COMMIT = "commit"
    ROLL_BACK = "roll back"
    # The running deployment is about to decide.
    RUNNING = "running"
    # Only an operator can choose, unless a database that commits last has yet to answer.
    IN_DOUBT = "in doubt"


class SettledVote(msgspec.Struct, frozen=True):
    service: str
    database: str
    transaction: str
    execution: int
    age_ms: int
    fate: Fate
    reason: str
    is_finished: bool = False
    awaited_decider: str = ""


class Settlement(msgspec.Struct, frozen=True):
    """The votes that were found, and what is wrong with each database that may have others."""

    votes: list[SettledVote]
    problems: dict[str, str]


class _Ruling(NamedTuple):
    fate: Fate
    reason: str
    records: Sequence[Record] = ()
    awaited_decider: str = ""


def settle(
    place: Place, app: App, chosen: Mapping[str, Fate], *, dry_run: bool = False
) -> Settlement:
    """Finish every vote whose fate is certain, or `chosen` by its transaction's id.

    Raises:
        DefiniteError: E_INVALID_INPUT if a choice contradicts the evidence, or a rollback is chosen
            while a database cannot be asked for a receipt; E_DATA_DIR_IN_USE if the deployment is
            starting or stopping, or is a backup whose original is connected. No vote has been
            finished.
        IndefiniteError: E_UNREACHABLE if the log cannot be read or written.
    """
    # A machine that was lost a moment ago still seems to run the deployment.
    is_attended = place.is_attended()
    is_running = place.running() is not None
    takes_over = not (is_running or dry_run)
    if is_running and not dry_run:
        _refuse_copy(place, app)
    with (
        _taken_over(place, app) if takes_over else nullcontext(),
        ServiceDatabases(place, app) as databases,
    ):
        if takes_over:
            databases.ask(lambda database: database.end_sessions())
        votes, records = _plan(place, databases, chosen, is_running=is_running, dry_run=dry_run)
        if takes_over and records:
            _store(place, records)
        if not dry_run:
            votes = [_finish(databases, vote) for vote in votes]
        if takes_over:
            note_votes(
                place,
                databases.ask(lambda database: [vote.transaction for vote in database.votes()]),
            )
        lost = databases.ask(lambda database: database.loss())
    losses = {name: text for name, text in lost.items() if text}
    is_stuck = not is_attended and any(vote.fate is Fate.RUNNING for vote in votes)
    return Settlement(votes, databases.problems | losses | ({"": _UNATTENDED} if is_stuck else {}))


def free_rows(place: Place, app: App, *, is_takeover: bool = False) -> bool:
    """Settle for a replica whose code is unfit; return whether every database has answered.

    The caller holds the lease, and has fenced the stores. No operator has asked for this, so an
    undecided flow is not aborted: it loses its votes, and runs again under code that fits. For
    `is_takeover`, see `refuse_connected_original`.
    """
    deployed = [
        app.databases.get(name) or _BareDatabase(name) for name in deployed_databases(place)
    ]
    if not deployed:
        return True
    app = App(deployed, [])
    refuse_connected_original(place, app, is_takeover=is_takeover)
    with ServiceDatabases(place, app) as databases:
        databases.ask(lambda database: database.end_sessions())
        votes, records = _plan(place, databases, {}, is_running=False)
        _store(place, [record for record in records if not _is_abort(record)])
        left = [vote for vote in votes if not _finish(databases, vote).is_finished]
    for text in (*databases.problems.values(), *(f"{v.transaction}: {v.reason}" for v in left)):
        log_event("votes_left", level="ERROR", message=text)
    return not databases.problems


def accept_loss(place: Place, app: App, service: str) -> None:
    """Accept a database as it is now: its service works again, and the audit starts afresh.

    This works whether or not the deployment is running.
    """
    if service not in app.databases or not place.has_service(service):
        known = ", ".join(app.databases) or "none"
        raise invalid_input(
            f"--accept-loss: {service!r} is not a deployed DatabaseService; the app has {known}"
        )
    _refuse_copy(place, app)
    with closing(open_database(place, app.databases[service])) as database:
        database.accept_loss(_now_ms())


def databases_without_code(place: Place) -> App:
    """Return an app with only the deployed databases, whose URLs come from the environment."""
    return App([_BareDatabase(name) for name in deployed_databases(place)], [])


class _BareDatabase(DatabaseService):
    def __init__(self, name: str) -> None:
        self.name = name
        self._bound = {}


def _refuse_copy(place: Place, app: App) -> None:
    """A deployment that is sure to be running has made this check at its start."""
    if (running := await_confirmation(place)) is None or running.state == UNCONFIRMED:
        place.record_failover()
        refuse_connected_original(place, app)


@contextmanager
def _taken_over(place: Place, app: App) -> Iterator[None]:
    """Keep the deployment from starting, and end whatever a killed run has left."""
    check_successor(place)
    place.prepare()
    with ExitStack() as stack:
        stack.callback(place.lock().release)
        refuse_surviving_actors(place)
        place.acquire(lambda: None)
        stack.callback(place.release)
        is_takeover = may_still_be_connected(place, clean_up(place))
        if place.is_shared:
            # This notices a failover of the log's server, and fences a log on another machine.
            place.create_stores(())
            _store(place, [])
        refuse_connected_original(place, app, is_takeover=is_takeover)
        yield


def _plan(
    place: Place,
    databases: ServiceDatabases,
    chosen: Mapping[str, Fate],
    *,
    is_running: bool,
    dry_run: bool = False,
) -> tuple[list[SettledVote], list[Record]]:
    found = databases.ask(lambda database: (database.name, database.votes()))
    # The log is read after the votes, so it knows their transactions unless it has lost them.
    try:
        with closing(LogReader(place.read_log())) as log:
            deciders = DeciderQuestions(databases, log.epochs(), only_reads=dry_run)
            judge = _Judge(place, log, databases, deciders, is_running=is_running)
            distinct = {vote for _, votes in found.values() for vote in votes}
            rulings = {vote: judge.rule(vote) for vote in sorted(distinct)}
    except StoreError as error:
        raise unreachable_error(f"the database cannot be read: {error}") from error
    for transaction, fate in chosen.items():
        rulings |= _chosen(transaction, fate, rulings, databases.problems)
    planned = [
        _planned(service, address, vote, age_ms, rulings[vote])
        for service, (address, votes) in found.items()
        for vote, age_ms in votes.items()
    ]
    return planned, [record for ruling in rulings.values() for record in ruling.records]


def _planned(
    service: str, address: str, vote: ExecutionId, age_ms: int, ruling: _Ruling
) -> SettledVote:
    fate, reason, _, decider = ruling
    return SettledVote(service, address, *vote, age_ms, fate, reason, awaited_decider=decider)


class DeciderAnswer(NamedTuple):
    """The decision in a decider's receipt, or else a decider that has given no final answer."""

    decided: Decided | None = None
    silent: str = ""


class DeciderQuestions:
    """`epochs` has the epoch of each partition's last owner. A dry run `only_reads`."""

    def __init__(
        self, databases: ServiceDatabases, epochs: Mapping[int, int], *, only_reads: bool
    ) -> None:
        self._databases = databases
        self._epochs = epochs
        self._only_reads = only_reads

    def ask(self, transaction: str, deciders: list[str], *, may_be_lost: bool) -> DeciderAnswer:
        """Forbid all executions so far. A vote from before the attribute was set is in the way."""
        votes = {name: self._votes_of(transaction, name) for name in deciders}
        answer = self._fence(transaction, [name for name in deciders if not votes[name]])
        if answer.decided or answer.silent or may_be_lost or self._only_reads:
            return answer
        voters = [name for name in deciders if votes[name]]
        for name in voters:
            with self._databases.trying(name):
                for vote in votes[name]:
                    self._databases.reached[name].finish(vote, commits=False)
        return self._fence(transaction, voters)

    def _votes_of(self, transaction: str, service: str) -> list[ExecutionId]:
        if (database := self._databases.reached.get(service)) is not None:
            with self._databases.trying(service):
                return [vote for vote in database.votes() if vote.transaction == transaction]
        return []

    def _fence(self, transaction: str, services: list[str]) -> DeciderAnswer:
        next_epoch = self._epochs.get(partition_of(transaction), 0) + 1
        up_to = ExecutionId(transaction, first_execution(next_epoch) - 1)
        silent = ""
        for service in services:
            decision = self._decision_of(service, up_to)
            if decision:
                return DeciderAnswer(_DECISION.decode(decision))
            if decision is None:
                silent = service
        return DeciderAnswer(silent=silent)

    def _decision_of(self, service: str, up_to: ExecutionId) -> bytes | None:
        """Return None if the database is down, or may have lost this very receipt."""
        if (database := self._databases.reached.get(service)) is None:
            return None
        with self._databases.trying(service):
            if not database.has_lost():
                row = (
                    database.row_of(up_to.transaction)
                    if self._only_reads
                    else database.fence(up_to)
                )
                return decision_in(row)
        return None


class _Judge:
    def __init__(
        self,
        place: Place,
        log: LogReader,
        databases: ServiceDatabases,
        deciders: DeciderQuestions,
        *,
        is_running: bool,
    ) -> None:
        self._deciders = deciders
        self._known_deciders = log.deciders()
        if deployed := deployed_databases(place):
            # The deploy check lets a decider go only once its flows are decided.
            self._known_deciders = [one for one in log.deciders() if one.service in deployed]
        self._log = log
        self._databases = databases
        self._is_running = is_running
        self._is_backup = is_unstarted_backup(place)
        self._loss_ms = max((loss.at_ms for loss in place.losses()), default=0)
        self._is_loss_open = bool(place.open_losses())

    def rule(self, vote: ExecutionId) -> _Ruling:
        stored = self._log.stored(vote.transaction)
        if stored and stored.decided:
            return _by_decision(vote, stored.decided, "the log")
        if stored and (ruling := self._rule_by_decider(stored, vote)):
            return ruling
        if any(self._databases.ask(lambda database: database.has_committed(vote)).values()):
            return _Ruling(Fate.COMMIT, "another database has committed it", _parking(stored))
        receipts = _unasked(self._databases.problems) or "no receipt was found"
        if stored is None:
            return _Ruling(Fate.IN_DOUBT, f"the log does not know it, and {receipts}")
        if self._may_be_lost(stored, vote):
            return _Ruling(Fate.IN_DOUBT, f"the log may have lost its decision, and {receipts}")
        return self._rule_undecided(stored)

    def _rule_by_decider(self, stored: StoredTransaction, vote: ExecutionId) -> _Ruling | None:
        """Return None if no database that commits last has decided the flow, or ever can."""
        if not (deciders := deciders_of(stored, self._known_deciders)):
            return None
        may_be_lost = self._may_be_lost(stored, vote)
        if self._is_running:
            # No shard copies a decision from before a loss, and a paused one parks nothing.
            predates_loss = epoch_of_execution(vote.execution) < self._log.loss_epoch()
            return None if may_be_lost or predates_loss else self._rule_undecided(stored)
        decided, silent = self._deciders.ask(vote.transaction, deciders, may_be_lost=may_be_lost)
        if silent:
            return _by_silence(silent, may_be_lost=may_be_lost)
        if decided is None or self._is_backup:
            return None
        if not may_adopt(stored, decided, self._log.loss_epoch()):
            return None
        ruling = _by_decision(vote, decided, "the database that commits last")
        return ruling._replace(records=records_to_adopt(stored, decided))

    def _may_be_lost(self, stored: StoredTransaction, vote: ExecutionId) -> bool:
        if stored.sleeper is not None:
            inquiry = Inquiry(
                vote.transaction, step="", epoch=1, execution=vote.execution, is_sealed=True
            )
            return answer_stored(stored, inquiry, 1) is None
        if self._is_running:
            return parked_code(stored) == ErrorCode.FAILOVER
        return self._is_backup or stored.predates_loss or stored.begun.began_ms <= self._loss_ms

    def _rule_undecided(self, stored: StoredTransaction) -> _Ruling:
        if self._is_running:
            return _Ruling(Fate.RUNNING, "the running deployment has yet to decide it")
        if self._databases.committed_in(stored.begun, self._log.watermark_ms):
            return _Ruling(Fate.ROLL_BACK, "an earlier run has committed it", _parking(stored))
        may_be_repeat = self._databases.problems and self._is_loss_open
        if stored.sleeper or stored.parked or may_be_repeat:
            return _Ruling(Fate.ROLL_BACK, "it is undecided, and continues at the next start")
        transaction = stored.begun.transaction
        code = ErrorCode.CANCELLED.value
        abort = Decided(
            transaction,
            Decision.ABORT,
            _now_ms(),
            code,
            _ABORTED,
            flow=FlowEnd(),
            reason_code=Reason.OTHER,
        )
        return _Ruling(Fate.ROLL_BACK, "it was undecided, so it aborts", [abort])


def _by_decision(vote: ExecutionId, decided: Decided, source: str) -> _Ruling:
    if decided.sealed and decided.execution == vote.execution:
        return _Ruling(Fate.COMMIT, f"{source} has committed it")
    what = "aborted it" if _is_abort(decided) else "committed another run of it"
    return _Ruling(Fate.ROLL_BACK, f"{source} has {what}")


def _by_silence(decider: str, *, may_be_lost: bool) -> _Ruling:
    """Without a loss, no caller or provider has seen an outcome that an operator could go by."""
    reason = f"the database of {decider!r} commits last, and cannot say whether it has"
    if may_be_lost:
        return _Ruling(Fate.IN_DOUBT, reason)
    remedy = (
        "Settle again when it is back. If it is gone for good or has lost commits, first run "
        f"`raytx settle --accept-loss {decider}` with the URL of what remains or replaces it"
    )
    return _Ruling(Fate.IN_DOUBT, f"{reason}. {remedy}", awaited_decider=decider)


def _is_abort(record: Record) -> bool:
    return isinstance(record, Decided) and record.decision is Decision.ABORT


def _parking(stored: StoredTransaction | None) -> list[Parked]:
    """Keep the next start from aborting an order, even if nobody has declared the restore."""
    if stored is None or stored.sleeper or stored.predates_loss:
        return []
    txn = stored.begun.transaction
    return [
        Parked.park(txn, WHOLE_TRANSACTION, _now_ms(), code=ErrorCode.FAILOVER, message=_PROVEN)
    ]


def _unasked(problems: Mapping[str, str]) -> str:
    """Name a database that could not be searched for a receipt, if there is one."""
    return f"the database of {min(problems)!r} may have committed it" if problems else ""


def _chosen(
    transaction: str,
    fate: Fate,
    rulings: Mapping[ExecutionId, _Ruling],
    problems: Mapping[str, str],
) -> dict[ExecutionId, _Ruling]:
    """Apply an operator's choice. Only the latest execution of a transaction can commit."""
    own = sorted(vote for vote in rulings if vote.transaction == transaction)
    if not own:
        raise invalid_input(
            f"cannot {fate} {transaction!r}: no database that answers has prepared it; "
            "`raytx settle --dry-run` lists the full ids"
        )
    latest = rulings[own[-1]]
    if latest.fate not in (fate, Fate.IN_DOUBT) or latest.awaited_decider:
        raise invalid_input(f"cannot {fate} {transaction}: {latest.reason}")
    if fate is Fate.ROLL_BACK and latest.fate is Fate.IN_DOUBT and problems:
        service = min(problems)
        raise invalid_input(
            f"cannot {fate} {transaction}: {_unasked(problems)}, but {problems[service]}. Settle "
            "again when it answers. If it is gone for good, give the service a new URL and run "
            f"`raytx settle --accept-loss {service}` first"
        )
    return {
        vote: _Ruling(fate if vote == own[-1] else Fate.ROLL_BACK, "chosen by the operator")
        for vote in own
        if rulings[vote].fate is Fate.IN_DOUBT
    }


def _store(place: Place, records: Sequence[Record]) -> None:
    """Append records in the name of their partitions' last owners."""
    run = of_fence(uuid4().hex)
    place.begin_run(run)
    retention_ms = make_settings(**place.settings()).retention_ms
    try:
        with closing(LogStore(place.open_log(run), run, retention_ms, branch=run[:8])) as store:
            for record in records:
                _append(store, record)
    except StoreError as error:
        raise unreachable_error(f"the log cannot be written ({error}): settle again") from error


def _append(store: LogStore, record: Record) -> None:
    owner = store.owner(partition_of(record.transaction))
    assert owner is not None
    request = AppendRequest(
        SCHEMA_VERSION,
        _NO_SHARD,
        owner.incarnation,
        sequence=1,
        records=[EpochRecord(owner.epoch, record)],
    )
    (result,) = store.append([request], _now_ms())[0].results
    is_overruled = _is_abort(record) and result.decided and not _is_abort(result.decided)
    if result.status is not AppendStatus.STORED or is_overruled:
        raise InvariantViolation(f"{record.transaction} has changed in the log during a settlement")


def _finish(databases: ServiceDatabases, one: SettledVote) -> SettledVote:
    database = databases.reached.get(one.service)
    if database is not None and one.fate in (Fate.COMMIT, Fate.ROLL_BACK):
        with databases.trying(one.service):
            database.finish(
                ExecutionId(one.transaction, one.execution), commits=one.fate is Fate.COMMIT
            )
            return msgspec.structs.replace(one, is_finished=True)
    return one


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
