"""The Ray actor of a service whose steps run on its store in raytx.

Messages that arrive during a round are queued and form the next round. Rounds therefore grow with
the load, and a single message is handled without delay. The actor's background jobs are in
`inquirer`, `late_rollbacks` and `wounds`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.inquiries.inquirer import Inquirer, first_open_steps
from raytx.actors.runtime.inquiries.late_rollbacks import LateRollbacks
from raytx.actors.runtime.inquiries.wounds import ServiceParts, WoundSender
from raytx.actors.runtime.locking.reports import HeldRefusals, carried_locks
from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.participant_actor import ParticipantActor
from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.runtime.providers.async_calls import AsyncCalls
from raytx.actors.runtime.providers.key_ages import KeyAges
from raytx.actors.runtime.providers.outside_calls import Report, working
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.queries.query_server import (
    QueryServer,
    SnapshotAt,
    refuse_all,
    refuse_snapshot,
)
from raytx.actors.runtime.queries.views import Stamps, UndoLog, View
from raytx.actors.runtime.rounds.erasure import erase
from raytx.actors.runtime.rounds.in_doubt import InDoubtTracker
from raytx.actors.runtime.rounds.round_runner import RoundRunner, run_round
from raytx.actors.runtime.rounds.unsynced import commits_to_redo, expects_sync
from raytx.actors.runtime.service_kinds import queries_of, runner_of
from raytx.actors.runtime.steps.ledger import Key, Retention, answer
from raytx.actors.runtime.steps.work import REPORT_AFTER_MS, UNASKED, Handled, Work, finish_first
from raytx.actors.runtime.subflows.operation import ShardCalls
from raytx.application.participant import ParticipantSpec
from raytx.definitions.flow import flows_run_by
from raytx.definitions.kept_keys import FOR_EVER_MS
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.rpc.transport import RemoteOwners, call_until_answered
from raytx.storage.writer_thread import SHORT_MAX
from raytx.telemetry.event_log import debug_enabled
from raytx.wire.erasure import EraseRequest
from raytx.wire.ids import partition_in
from raytx.wire.log_messages import RedoReply
from raytx.wire.messages import Command, CommandBundle, Kind, QueryBundle, QueryReply, Reply, Status
from raytx.wire.statuses import SentStatus, status_fields
from raytx.wire.step_names import UNDER_WAY

if TYPE_CHECKING:
    pass

# These members are cached, because looking up an enum member costs as much as a function call.
_ROLLBACK = Kind.ROLLBACK
_YES = Status.YES
_NO = Status.NO
_ACK = Status.ACK
_APPLIED = Status.APPLIED


class ServiceActor(ParticipantActor):
    """A reply is sent only after the effects of its message are committed.

    If a commit of the store fails, its outcome is unknown, so the process exits.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        owner: RemoteOwners | None = None,
        process: ServiceProcess | None = None,
    ) -> None:
        super().__init__(spec, owner, process)
        self._in_doubt = InDoubtTracker(self._settings.in_doubt_after_ms)
        self._announced: dict[int, int] = {}
        breaker = self._settings.service_limits().breaker
        self._provider = Provider(spec.name, breaker, self._monotonic_s)
        self._pending: list[Work] = []
        self._running = False
        # The round that is running in the store's writer thread.
        self._round: list[Work] = []
        # The number of messages whose senders have been told that they are still waiting. These are
        # the first messages of `_round` followed by `_pending`.
        self._reported = 0
        self._runner: RoundRunner
        self._stamps = Stamps(lambda: self._owner.position(), self._monotonic_s)  # noqa: PLW0108 - looked up at the first snapshot
        # These two attributes are set only for a serializable service.
        self._locking: SerializableRunner | None = None
        self._wounds: WoundSender | None = None
        self._held_refusals = HeldRefusals()
        self._inquirer: Inquirer
        self._late_rollbacks: LateRollbacks
        self._call_thread = self._process.make_call_thread(spec.name)
        # The calls of a subflow go to the shards instead of that thread.
        self._calls_via = self._call_thread
        self._async_calls: AsyncCalls
        # The query server is created when the first query arrives.
        self._query_server: QueryServer | None = None

    async def _open_steps(self, operations: Mapping[str, Operation]) -> list[Key]:
        if flows_run_by(self._service):
            shards = self._settings.shards
            self._calls_via = ShardCalls(self._process.new_id(), shards, self._port_maker())
        held = await self._writer.result(partial(self._open_runner, operations))
        self._async_calls = AsyncCalls(
            self._spec.name,
            operations,
            self._call_returned,
            self._call_failed,
            self._failed,
            thread=self._calls_via,
            provider=self._provider,
            at_once_max=self._settings.outside_calls_max,
            confirm=self._confirm if self._store.tables.is_remote else None,
            rate_limit=self._process.load_rate_limit(self._service),
            key_ages=self._key_ages(),
        )
        self._in_doubt.add_recovered(held, _in_ms(self._monotonic_s()))
        self._make_background_jobs()
        return held

    def _open_runner(self, operations: Mapping[str, Operation]) -> list[Key]:
        """Create the round runner, and return the oldest steps that still await a decision."""
        self._runner = runner = runner_of(self._service, operations, self._store, self._provider)
        runner.check_kind()
        self._store.load_call_notes()
        if isinstance(runner, SerializableRunner):
            self._locking = runner
        return first_open_steps(self._store, runner)

    def _key_ages(self) -> KeyAges | None:
        keys_kept_ms = self._process.load_keys_kept_ms(self._service)
        if keys_kept_ms == FOR_EVER_MS:
            return None
        store = self._store
        return KeyAges(
            self._service.name,
            keys_kept_ms,
            self._process.wall_ms,
            store.call_notes,
            lambda notes: self._writer.result(partial(store.save_call_notes, notes)),
        )

    def _make_background_jobs(self) -> None:
        parts = ServiceParts(
            self._spec.name, self._owner, self._writer, self._meter, self._spawn, self._obey
        )
        self._inquirer = Inquirer(
            parts,
            self._store,
            self._runner,
            self._in_doubt,
            calling=self._async_calls,
            now_ms=lambda: _in_ms(self._monotonic_s()),
            wake=self._active.set,
        )
        self._late_rollbacks = LateRollbacks(
            parts,
            self._store,
            self._runner,
            calling=self._async_calls,
            wall_ms=self._process.wall_ms,
            admit=self._admit,
        )
        if self._locking is not None:
            self._wounds = WoundSender(parts, self._locking)

    async def _open_quarantine(self) -> None:
        await super()._open_quarantine()
        self._runner.quarantine = self._quarantine
        if self._quarantine is not None:
            await self._call_thread.run(self._quarantine.watch_tasks)

    async def _recover(self, held: list[Key], redo: RedoReply) -> None:
        """Apply the commits that may have been reported and then lost; see `unsynced`."""
        if self._locking is None:
            # The service may have been serializable before the last deploy.
            if redo.votes:
                await self._writer.result(partial(self._runner.check_applied, redo))
            return
        works = []
        if held:
            position = await call_until_answered(self._owner.position)
            commits = commits_to_redo(self._runner.still_open(held).values(), position)
            works = [Work(command, "") for command in commits]
        if works := works + self._locking.commits_of(redo):
            retention = self._retention.joined(redo.watermark_ms, redo.exempt)
            await self._writer.result(partial(self._run, works, retention, undo=None, stamp=0))
            for work in works:
                self._in_doubt.remove((work.command.transaction, work.command.step))

    def _serve(self, held: list[Key]) -> None:
        thread = self._calls_via
        self._watchdog.watch("external calls", thread.progress, lambda: thread.ident)
        super()._serve(held)
        self._inquirer.sweep_after(held)
        # Paused shards answer no inquiries, so every try would fail.
        if not self._settings.paused:
            self._late_rollbacks.attend()

    async def _stop_steps(self) -> None:
        await self._async_calls.close()

    def _close_threads(self) -> None:
        self._call_thread.close()
        super()._close_threads()

    def _refuse(self, error: DefiniteError) -> None:
        self._pending.clear()
        super()._refuse(error)

    def _note_faults(self) -> None:
        if self._locking is not None:
            self._locking.note_latency()

    async def _erase(self, request: EraseRequest) -> str:
        return await erase(self._store, self._runner.locks, self._writer, request)

    async def _answer(self, bundle: QueryBundle) -> list[QueryReply]:
        if self._query_server is None:
            self._query_server = QueryServer(
                self._spec.name,
                queries_of(self._service, self._store.tables),
                self._store,
                self._writer,
                self._runner.quarantine,
                holds=self._runner.holds,
            )
        name = self._spec.name
        server = self._query_server
        position = bundle.position
        if position is None:
            return await server.answer(bundle.queries)
        if why := self._runner.why_no_snapshots():
            return refuse_snapshot(bundle.queries, name, why)
        try:
            undo = await self._stamps.undo_for(position)
        except IndefiniteError as error:
            message = f"service {name!r} is waiting for the transaction log: {error.message}"
            return refuse_all(bundle.queries, ErrorCode.NOT_READY, message)
        view = partial(View, name, self._operations, self._store, position, undo=undo)
        snapshot = SnapshotAt(position, lambda: view(locks=self._runner.locks))
        return await server.answer(bundle.queries, snapshot)

    def _own_status(self) -> SentStatus:
        own = status_fields(
            breakers=self._provider.report(),
            rate_limit=self._async_calls.rate_report(),
            external_calls=len(self._async_calls),
            hung_calls=self._async_calls.hung.report(),
            queues_for_threads=self._async_calls.queues_for_threads,
        )
        if self._locking is None or self._wounds is None:
            return own
        locks = self._locking.locks
        return own | status_fields(
            lock_waits=self._wounds.oldest_waits(is_round_running=self._running),
            carried_locks=carried_locks(locks),
            held_refusals=self._held_refusals.report(locks.holds, _in_ms(self._monotonic_s())),
        )

    def _metrics(self) -> dict[str, Any]:
        store = self._store if self._state == "serving" else None
        self._meter.is_provider_down = bool(self._provider.report())
        return self._meter.snapshot(store, self._in_doubt, len(self._pending), self._locking)

    def _handled(self) -> int:
        return self._runner.handled

    def _take(self, bundle: CommandBundle) -> str:
        """Answer the questions about calls under way, which need no round."""
        questions = [one for one in bundle.commands if one.operation == UNDER_WAY]
        if not questions:
            return super()._take(bundle)
        others = [one for one in bundle.commands if one.operation != UNDER_WAY]
        peer = super()._take(replace(bundle, commands=others))
        self._server.put(peer, [self._report_calls(question) for question in questions])
        return peer

    def _report_calls(self, question: Command) -> Reply:
        key = question.transaction, question.request.decode()
        return answer(question, _ACK, under_way_ms=self._async_calls.under_way_ms(key))

    def _note(self, bundle: CommandBundle, admitted: list[Command]) -> None:
        super()._note(bundle, admitted)
        if bundle.epochs:
            self._announced = self._announced | bundle.epochs
        if admitted:
            self._stamps.note(bundle)

    def _may_purge_by(self, bundle: CommandBundle) -> bool:
        if self._state != "serving":
            return False
        admits = self._runner.fence.admits
        return not self._store.tables.is_remote or any(
            admits(partition_in(command.transaction), command.epoch) for command in bundle.commands
        )

    def _enqueue(self, works: list[Work]) -> None:
        self._pending.extend(works)
        if not self._running:
            self._start_round()

    def _start_round(self) -> None:
        works = self._pending
        self._pending = []
        # Put commits and rollbacks first, so that new work cannot crowd them out of the round.
        if len(works) > (most := self._runner.batch_max):
            ordered = finish_first(works)
            works = ordered[:most]
            self._pending = ordered[most:]
        self._round = works
        self._reported = 0
        self._running = True
        self._server.busy = True
        self._active.set()
        self._meter.began_s = self._monotonic_s()
        retention = self._retention
        # A round that may wait for a database server must not block the event loop.
        short = len(works) <= SHORT_MAX and not self._store.tables.is_remote
        running = partial(self._run, works, retention, self._stamps.undo, self._stamps.highest)
        syncs = not (short and self._locking) or expects_sync(work.command for work in works)
        self._writer.run(running, self._finish_round, short=short, syncs=syncs)

    def _run(
        self, works: list[Work], retention: Retention, undo: UndoLog | None, stamp: int
    ) -> list[Handled]:
        self._runner.undo = undo
        self._runner.announced = self._announced
        if undo is not None:
            undo.stamp = stamp
        return run_round(self._runner, self._store, works, retention, self._process.wall_ms())

    def _finish_round(self, outcomes: list[Handled]) -> None:
        self._meter.finished(len(outcomes), self._monotonic_s())
        if self._traffic is not None and self._runner.undone:
            self._traffic.note_undone(self._runner.undone)
        self._report(outcomes)
        self._late_rollbacks.attend()
        if self._wounds is not None:
            self._track_kept_rows(outcomes)
            if self._locking is not None and self._locking.locks.holds.executions:
                self._held_refusals.note(outcomes, _in_ms(self._monotonic_s()))
            self._wounds.send_new()
        self._running = False
        self._server.idle()
        if self._pending:
            self._start_round()

    def _track_kept_rows(self, outcomes: list[Handled]) -> None:
        """Keep tracking the rolled-back steps that still have a later execution's lock row."""
        rollbacks = [
            outcome.work.command for outcome in outcomes if outcome.work.command.kind is _ROLLBACK
        ]
        if not rollbacks:
            return
        for key in self._runner.still_open(
            (command.transaction, command.step) for command in rollbacks
        ):
            self._in_doubt.refresh(key, _in_ms(self._monotonic_s()))

    def _deliver(self, outcomes: list[Handled]) -> None:
        """Send the replies to their senders, and track the steps that remain prepared.

        One loop handles all replies, instead of one method call per reply. Ray wraps an actor's
        methods, so every method call is slow.
        """
        by_peer: dict[str, list[Reply]] = {}
        answered: set[Key] | None = None
        now_ms = _in_ms(self._monotonic_s())
        debug = debug_enabled()
        answers = self._meter.answers
        for outcome in outcomes:
            work = outcome.work
            reply = outcome.reply
            if reply is None:
                answered = self._answered(outcomes) if answered is None else answered
                if (work.command.transaction, work.command.step) in answered:
                    # The external call returned after this message was handled, so handle the
                    # message again against the new row.
                    self._pending.append(work)
                else:
                    self._ask(work, now_ms)
                continue
            key = (reply.transaction, reply.step)
            status = reply.status
            answers[reply.kind][status] += 1
            if status is _YES or (reply.ticket and status is _NO):
                self._in_doubt.refresh(key, now_ms)
            elif status is _ACK or status is _APPLIED:
                self._in_doubt.remove(key)
                self._async_calls.finished(key)
            elif status is Status.VIOLATION:
                self._log_reply("violation", "ERROR", reply, reply.kind.name)
            if debug:
                self._log_reply("step", "DEBUG", reply, f"{reply.kind.name} {status.name}")
            if work.peer:
                by_peer.setdefault(work.peer, []).append(reply)
        self._send(by_peer)

    def _answered(self, outcomes: list[Handled]) -> set[Key]:
        """Return the steps whose external call has returned, in this round or among queued work."""
        return {
            (work.command.transaction, work.command.step)
            for work in (*self._pending, *(outcome.work for outcome in outcomes))
            if work.answer is not UNASKED
        }

    def _ask(self, work: Work, now_ms: int) -> None:
        """Start an external call, and track its step as prepared, as the call may create a hold."""
        self._async_calls.start(work)
        if work.command.kind is Kind.PREPARE:
            self._in_doubt.refresh((work.command.transaction, work.command.step), now_ms)
            reports = self._async_calls.early_reports(work.command)
        elif work.command.kind is _ROLLBACK:
            reports = self._async_calls.withdraw_prepare(work)
        else:
            return
        for peer, reply in reports:
            self._server.put(peer, [reply])

    def _call_returned(self, works: list[Work]) -> None:
        self._track_again(works)
        self._enqueue(works)

    def _call_failed(self, outcomes: list[Handled]) -> None:
        self._track_again([outcome.work for outcome in outcomes])
        self._report(outcomes)

    def _track_again(self, works: list[Work]) -> None:
        """Resume the inquiries about a step whose external call has ended."""
        now_ms = _in_ms(self._monotonic_s())
        for work in works:
            self._in_doubt.resume((work.command.transaction, work.command.step), now_ms)

    async def _attend_waiting(self) -> None:
        """Periodically check messages that wait for replies, and steps that wait for decisions.

        If a sender has waited for a while, it receives a report that its messages are still being
        processed.
        """
        pause_s = min(REPORT_AFTER_MS, self._settings.in_doubt_after_ms / 2) / 1_000
        while True:
            if not (self._running or self._in_doubt or self._async_calls):
                self._active.clear()
                await self._active.wait()
            await asyncio.sleep(pause_s)
            for peer, reply in (*self._async_calls.reports(), *self._waiting_for_round()):
                self._server.put(peer, [self._faults.explain(reply) if self._faults else reply])
            if self._wounds is not None:
                self._wounds.repeat()
            self._inquirer.ask_if_due()

    def _waiting_for_round(self) -> list[Report]:
        """Return the messages that are held up by a slow round (a slow disk or handler)."""
        waited_s = self._monotonic_s() - self._meter.began_s
        if not self._running or waited_s < REPORT_AFTER_MS / 1_000:
            return []
        waiting = [*self._round, *self._pending]
        new = waiting[self._reported :]
        self._reported = len(waiting)
        # The watchdog ends a handler that hangs, but not a wait for the database server.
        return working(new, is_queued=not self._store.tables.waiting_for)


def _in_ms(seconds: float) -> int:
    return int(seconds * 1_000)
