"""The `Database` of a simulated service, whose connections run its jobs on a `Server`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from raytx.actors.runtime.databases.attributes import isolation_of
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.barriers import (
    Barrier,
    Stage,
    most_relevant,
    owner_of,
    prepared_result,
    seal_after,
)
from raytx.actors.runtime.databases.protocol.entries import without_decision
from raytx.actors.runtime.databases.protocol.jobs import Answer, ExecutionId, Failure, FailureCause
from raytx.actors.runtime.databases.protocol.room import Allowance, LaneUse
from raytx.actors.runtime.databases.protocol.tombstones import (
    after_fence,
    is_tombstone,
    must_match_time,
)
from raytx.actors.runtime.handlers.invocation import encode_result, read_request
from raytx.actors.runtime.handlers.operation import Operation, Refused
from raytx.actors.runtime.handlers.passing_errors import reason_of
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import UNASKED
from raytx.actors.runtime.under_test.fault_injection import SIMULATED_FAILURE
from raytx.definitions.flow import commits_last
from raytx.errors import ErrorCode, RaytxError
from raytx.rpc.transport import service_of_worker
from raytx.storage.place import Loss
from raytx.wire.ids import began_ms_of
from raytx.wire.messages import Kind
from raytx.wire.reasons import Reason
from raytx.wire.receipt_names import CLOCK_SKEW_MS, OrderName
from simulation.databases.replaced_shards import replace_shard_sometimes
from simulation.databases.server import Blocked, OpenTransaction, Outdated, RowWait, Savepoint
from simulation.engine.layered import SimulatedProcess
from simulation.engine.observers.situations import Situation

VOTES_MAX = 100
# The connection breaks before a job, after it, or while the server has yet to run it. Or the job
# or its result is only slow.
_FAULTS = ("before", "after", "late", "slow job", "slow result")
DELAYS_MS = (5, 80, 700, 2_500)
LOST = Failure(FailureCause.LOST, ErrorCode.UNAVAILABLE, SIMULATED_FAILURE)
_DOWN = LOST._replace(cause=FailureCause.UNREACHABLE)
_NO_ROOM = LOST._replace(cause=FailureCause.NO_ROOM)
_RAISED = Failure(
    FailureCause.RAISED, ErrorCode.SERVICE_ERROR, SIMULATED_FAILURE, reason=Reason.PASSING_ERROR
)
_VIOLATED = _RAISED._replace(cause=FailureCause.CONSTRAINT)
_DEFERRED = _RAISED._replace(cause=FailureCause.MISFIT, code=ErrorCode.SERVICE_DEFINITION)
_CONFLICT = Failure(FailureCause.CONFLICT, "", "")
_STALE = Failure(FailureCause.STALE, "", "could not serialize access")
_LOCKED = Failure(FailureCause.LOCKED, "", "")
Done = Callable[[Any], None]


class ConstraintError(Exception):
    """A simulated handler has violated a constraint."""


def may_insert(db: OpenTransaction, seal: jobs.Seal) -> bool:
    """Lock both unique keys of a receipt, and return whether the seal may store it."""
    contents = db.server.contents
    new = seal.receipt
    db.lock(f"receipt {new.identity}")
    db.lock(f"txn {new.transaction}")
    old = contents.receipts.get(new.identity)
    if old and not (seal.replaces and old[:4] == seal.replaces[:4]):
        return False
    if old and must_match_time(seal.replaces, new) and old.sealed_ms != seal.replaces.sealed_ms:
        return False
    other = contents.row_of(new.transaction)
    return other is None or other is old or gives_way(other, new)


def _transaction_in(job: jobs.Job) -> str:
    if isinstance(job, jobs.Seal) and job.decides:
        return job.receipt.transaction
    step = jobs.step_of(job)
    return step.transaction if step else ""


def _is_of_loss(row: jobs.Receipt, loss: Loss) -> bool:
    """Like `outside_of`, but without its margin at the end, which would spare every later row."""
    times_ms = row.sealed_ms, began_ms_of(owner_of(row))
    return any(loss.kept_ms - CLOCK_SKEW_MS <= ms <= loss.at_ms for ms in times_ms)


def gives_way(row: jobs.Receipt, new: jobs.Receipt) -> bool:
    return is_tombstone(row) and -row.execution < new.execution


class SimulatedDatabase:
    """The connections of one process. A job that was sent runs even if the process dies."""

    deferrables: tuple[bool, ...] = ()
    # Until this time, this process alone cannot connect.
    cut_until_ms = 0

    def __init__(
        self, process: SimulatedProcess, operations: Mapping[str, Operation], service: Any
    ) -> None:
        self.name = process.role
        self._process = process
        self._cluster = process.cluster
        self._server = process.cluster.databases[service_of_worker(process.role) or process.role]
        self._operations = operations
        self._lock_timeout_ms = service.lock_timeout_ms
        self._is_serializable = isolation_of(service) == "serializable"
        self._commits_last = commits_last(service)
        self._queues: dict[int, deque[tuple[jobs.Job, Done]]] = {}
        self._open: dict[int, OpenTransaction] = {}
        # The numbered lanes that have a connection, and the votes whose callbacks have not run.
        self.connected: set[int] = set()
        self.sealed: set[ExecutionId] = set()

    def run(self, lane: int, job: jobs.Job, done: Done) -> None:
        queue = self._queues.setdefault(lane, deque())
        queue.append((job, done))
        if len(queue) == 1:
            self._send(lane)

    def report(self) -> dict[str, Any]:
        return {"warnings": [], "callbacks": 0, "committed": []}

    def use(self) -> LaneUse:
        return LaneUse(len(self.connected))

    def fit(self, allowance: Allowance) -> None:
        if len(self.connected) > allowance.lanes:
            self.spare(allowance.lanes)

    def spare(self, kept: int) -> None:
        busy = (lane for lane, queue in self._queues.items() if queue)
        self.connected &= {*range(kept), *self._open, *busy}

    def close(self) -> None:
        for lane in list(self._open):
            self._disconnect(lane)

    def _send(self, lane: int) -> None:
        cluster = self._cluster
        job = self._queues[lane][0][0]
        kind = f"database {type(job).__name__}"
        fault = ""
        delay_ms = 0
        chance = cluster.options.database_errors * (3 if isinstance(job, jobs.Seal) else 1)
        if cluster.faulty and cluster.rng.hits(kind, chance):
            fault = cluster.rng.pick(f"how {kind}", _FAULTS)
            delay_ms = cluster.rng.pick(f"how {kind}", DELAYS_MS)
            cluster.note(f"{kind} fails", f"{self._process} {fault}, {delay_ms} ms")
        if isinstance(job, jobs.Begin) and lane not in self.connected and self._is_full():
            self._reply(lane, 1, _NO_ROOM)
            return
        if self._commits_last and (transaction := _transaction_in(job)):
            replace_shard_sometimes(cluster, transaction)
        if fault == "late" and isinstance(job, jobs.Seal) and lane in self._open:
            late = self._open.pop(lane)
            late.is_detached = True
            cluster.after(delay_ms, None, partial(self._prepare_late, late, job))
        if fault in ("before", "late"):
            self._reply(lane, 1, LOST)
            return
        done: Done = partial(self._reply, lane, delay_ms if fault == "slow result" else 0)
        if fault == "after":
            done = partial(self._lose_result, lane)
        attempt = partial(self._attempt, lane, job, done)
        cluster.after(delay_ms if fault == "slow job" else 1, None, attempt)

    def _is_full(self) -> bool:
        cluster = self._cluster
        chance = cluster.options.database_errors
        is_full = cluster.faulty and cluster.rng.hits("database is full", chance)
        if is_full:
            cluster.note("database is full", str(self._process))
        return is_full

    def _lose_result(self, lane: int, _result: object) -> None:
        self._reply(lane, 0, LOST)

    def _reply(self, lane: int, delay_ms: int, result: object) -> None:
        if LOST in (result, getattr(result, "failure", None)):
            self._disconnect(lane)
        self._process.after(delay_ms, partial(self._deliver, lane, result))

    def _deliver(self, lane: int, result: object) -> None:
        job, done = self._queues[lane].popleft()
        if isinstance(job, jobs.Seal) and result is None and not job.commits:
            self.sealed.add(ExecutionId(job.receipt.transaction, job.receipt.execution))
        if self._queues[lane]:
            self._send(lane)
        self._process.loop.run(done, result)

    def _disconnect(self, lane: int) -> None:
        """Close a connection. After a power loss or a cut, the server never notices that."""
        cluster = self._cluster
        transaction = self._open.pop(lane, None)
        if transaction and not (cluster.faulty and cluster.rng.hits("half-open connection", 0.4)):
            cluster.after(2, None, partial(self._server.end, transaction))

    def _attempt(self, lane: int, job: jobs.Job, done: Done) -> None:
        if isinstance(job, jobs.Run):
            self._run(lane, job, done)
        elif isinstance(job, jobs.Undo | jobs.Seal):
            self._continue(self._open.get(lane), job, done)
        else:
            cut_until_ms = 0 if lane in self._open else self.cut_until_ms
            until_ms = max(self._server.down_until_ms, cut_until_ms)
            result: Any = _DOWN if self._cluster.now_ms < until_ms else self._do(lane, job)
            if first := isinstance(job, jobs.Begin) and job.then(result):
                self._run(lane, first, lambda ran: done(result.with_result(ran)))
            else:
                done(result)

    def _run(self, lane: int, run: jobs.Run, done: Done) -> None:
        """Run a handler, and then the commit of a direct step, whose connection may break too."""
        cluster = self._cluster
        db = self._open.get(lane)
        errors = cluster.options.database_errors

        def then(result: Answer | Failure) -> None:
            if isinstance(result, Failure) or (seal := seal_after(run, result)) is None:
                done(result)
            elif cluster.faulty and cluster.rng.hits("late commit", errors):
                db.is_detached = True
                delay_ms = cluster.rng.pick("late commit by", DELAYS_MS)
                cluster.after(delay_ms, None, partial(self._prepare_late, db, seal))
                done(LOST)
            else:
                commit = partial(self._continue, db, seal, lambda failure: done(failure or result))
                cluster.after(1, None, commit)

        self._continue(db, run, then)

    def _continue(
        self, db: OpenTransaction | None, job: jobs.Run | jobs.Undo | jobs.Seal, done: Done
    ) -> None:
        """Run a job within a transaction. After a wait it starts again, and keeps its locks."""
        if db is None or db not in self._server.open:
            done(LOST)
        elif isinstance(job, jobs.Undo):
            self._cluster.reach(Situation.SQL_UNDO)
            db.undo(job.position)
            done(None)
        else:
            if db.wait is None:
                db.savepoints.append(Savepoint(job.command if isinstance(job, jobs.Run) else None))
            db.wait = None
            try:
                done(self._handle(db, job) if isinstance(job, jobs.Run) else self._seal(db, job))
            except Outdated:
                done(_CONFLICT)
            except Blocked as blocked:
                self._wait(db, blocked.args[0], partial(self._continue, db, job, done), done)

    def _wait(self, db: OpenTransaction, row: str, again: Callable[[], None], done: Done) -> None:
        server = self._server

        def retry() -> None:
            if db.wait is wait and not (db in server.open and server.holder_of(row)):
                again()
                db.wait = db.wait if db in server.open else None

        def fail(failure: Failure) -> None:
            if db.wait is wait:
                db.wait = None
                db.savepoints.pop()
                server.wake_waiters()
                done(failure)
                if failure is _LOCKED:
                    self._cluster.reach(Situation.LOCK_TIMEOUT)

        db.savepoints[-1].writes.clear()
        db.wait = wait = RowWait(row, retry, partial(fail, _RAISED))
        self._cluster.after(self._lock_timeout_ms, None, partial(fail, _LOCKED))

    def _handle(self, db: OpenTransaction, run: jobs.Run) -> Answer | Failure:
        command = run.command
        operation = self._operations[run.command.operation]
        request = read_request(operation, command, accepted=False)
        try:
            if command.kind is not Kind.PREPARE:
                db.savepoints[-1].result = prepared_result(run)
                operation.finish(command, db, request, operation.read_result(prepared_result(run)))
                return Answer(b"")
            result = operation.start(command, db, request, UNASKED)
        except Outdated:
            db.undo(command.position)
            self._cluster.reach(Situation.SERIALIZATION_FAILURE)
            return _STALE
        except (RaytxError, ConstraintError) as error:
            db.undo(command.position)
            failure = _RAISED if isinstance(error, RaytxError) else _VIOLATED
            return failure._replace(reason=reason_of(error, ""))
        if isinstance(result, Refused):
            db.undo(command.position)
            return Answer(b"", result.code, result.message)
        db.savepoints[-1].result, _ = encode_result(operation, result)
        return Answer(db.savepoints[-1].result)

    def _seal(self, db: OpenTransaction, seal: jobs.Seal) -> Failure | bool | None:
        cluster = self._cluster
        server = self._server
        if not may_insert(db, seal):
            return _CONFLICT
        if not seal.decides:
            end = server.commit if seal.commits else server.prepare
            end(db, seal.receipt, cluster.wall_ms)
            return None
        if cluster.faulty and cluster.rng.hits("deferred check", cluster.options.database_errors):
            return cluster.rng.pick("how a check fails", (_STALE, _DEFERRED))
        server.decide(db, seal.receipt, cluster.wall_ms)
        # Some flows have callbacks, and so need a commit message.
        return seal.receipt.number % 4 == 0

    def _fence(self, up_to: ExecutionId) -> jobs.FencedOff | Failure:
        server = self._server
        if server.holder_of(f"txn {up_to.transaction}"):
            return _LOCKED._replace(message="lock timeout")
        row = after_fence(server.contents.row_of(up_to.transaction), up_to)
        if not is_tombstone(row):
            server.contents.store(row)
            return jobs.FencedOff(row, server.contents.top)
        server.forbid(row, self._cluster.wall_ms)
        return jobs.FencedOff(None, server.contents.top)

    def _erase_decisions(self, transactions: Sequence[str]) -> None:
        contents = self._server.contents
        for row in filter(None, map(contents.row_of, transactions)):
            contents.store(row._replace(steps=without_decision(row.steps)))

    def _prepare_late(self, db: OpenTransaction, seal: jobs.Seal) -> None:
        def done(result: Failure | bool | None) -> None:
            self._server.end(db)
            if not isinstance(result, Failure):
                self._cluster.reach(Situation.PREPARE_LATE)

        self._continue(db, seal, done)

    def _do(self, lane: int, job: jobs.Job) -> object:  # noqa: C901, PLR0911 - one for each job
        server = self._server
        contents = self._server.contents
        now_ms = self._cluster.wall_ms
        match job:
            case jobs.Begin(only_connects=True):
                self.connected.add(lane)
                # No ticket names the session of a query.
                self._open[lane] = server.begin("a query step")
                return jobs.BeginResult(None, 0)
            case jobs.Begin():
                self.connected.add(lane)
                self._open[lane] = server.begin(job.ticket, is_serializable=self._is_serializable)
                return jobs.BeginResult(self._find(job.identity), contents.top)
            case jobs.Finish():
                server.end(self._open.pop(lane, None))
                return self._finish(job)
            case jobs.Survey():
                ages = {vote: max(now_ms - one.wall_ms, 0) for vote, one in contents.votes.items()}
                tickets = [one.name for one in server.open if isinstance(one.name, int)]
                return jobs.Surveyed(ages, tickets, contents.top, VOTES_MAX, server.waits())
            case jobs.FindReceipt():
                return self._find(job.prefix)
            case jobs.FenceOff():
                return self._fence(job.up_to)
            case jobs.EraseDecisions():
                self._erase_decisions(job.transactions)
            case jobs.MarkCommitted():
                return {identity for identity in job.barriers if self._mark(identity, job.number)}
            case jobs.FindWaits():
                return server.waits()
            case jobs.CallBack():
                self.sealed -= set(job.votes) - contents.votes.keys()
                return [vote for vote in job.votes if vote in self.sealed]
            case jobs.Interrupt():
                self._interrupt(job)
            case jobs.Purge():
                self._purge(*job)
        return None

    def _suspend(self, reads: list[Savepoint]) -> bytes:
        """The reads stand in for cookies: the final checks notice if they miss the seal."""
        suspended = b"%d" % len(self._server.suspended)
        self._server.suspended[suspended] = reads.copy()
        return suspended

    def _resumed_reads(self, begin: jobs.Begin) -> list[Savepoint]:
        if not begin.suspended:
            return []
        self._cluster.reach(Situation.READER_RESUMED)
        return self._server.suspended[begin.suspended].copy()

    def _find(self, identity: str) -> jobs.Receipt | None:
        order = OrderName.decode(identity)
        receipts = self._server.contents.receipts.values()
        found = (receipt for receipt in receipts if order.matches(receipt.identity))
        latest = most_relevant(found, order)
        return latest and latest._replace(steps=self._server.contents.steps_of(latest))

    def _mark(self, identity: str, number: int) -> bool:
        server = self._server
        row = server.contents.receipts.get(identity)
        is_standing = row is not None and row.execution in (Stage.APPLIED, Stage.COMMITTED)
        if not is_standing or server.holder_of(f"receipt {identity}"):
            return False
        marked = Barrier.of(row)._replace(stage=Stage.COMMITTED).row(max(number, row.number))
        server.commit(server.begin(0), marked, self._cluster.wall_ms)
        return True

    def _finish(self, end: jobs.Finish) -> jobs.Finished:
        self.sealed -= {
            ExecutionId(end.transaction, number) for number in (*end.rollbacks, end.commit)
        }
        for execution in end.rollbacks:
            self._server.finish(ExecutionId(end.transaction, execution), commits=False)
        vote = ExecutionId(end.transaction, end.commit)
        self._server.finish(vote, commits=True)
        contents = self._server.contents
        receipts = filter(contents.steps_of, contents.receipts.values())
        numbers = (one.number for one in receipts if (one.transaction, one.execution) == vote)
        return jobs.Finished(next(numbers, 0))

    def _interrupt(self, job: jobs.Interrupt) -> None:
        for one in [one for one in self._server.open if one.name in job.tickets]:
            if job.ends:
                self._cluster.reach(Situation.SESSION_EVICTED)
                self._server.terminate(one)
            elif one.wait and not one.is_detached:
                one.wait.cancel()

    def _purge(self, retention: Retention, losses: Sequence[Loss]) -> None:
        contents = self._server.contents
        for receipt in list(contents.receipts.values()):
            sealed_ms = receipt.sealed_ms
            if (
                receipt.execution
                and sealed_ms < retention.watermark_ms
                and receipt.transaction.startswith(owner_of(receipt))
                and retention.has_expired(owner_of(receipt))
                and not any(_is_of_loss(receipt, loss) for loss in losses)
                and receipt.number < contents.top
                and not self._server.holder_of(f"receipt {receipt.identity}")
            ):
                del contents.receipts[receipt.identity]
