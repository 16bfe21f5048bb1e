"""Backs a schedule's cluster up, and later starts a second cluster from that backup.

The first cluster runs to its end, so that all its checks apply. The time of the disaster is chosen
afterwards: the provider keeps the requests that it had got by then, and the rest never happened.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple, override

from raytx.actors.runtime.handlers.call import Call
from raytx.admin.data.loss_advice import RESOLVE_OTHER_STEPS, AdvisedCommand
from raytx.admin.data.reconcile import DoubtfulWork, reconciliation, unfinished_work
from raytx.admin.deployed import open_log
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.lost_requests import awaits_close
from raytx.orchestrator.transaction_log.lost_orders import are_sales_held
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.storage.restores import BACKUP_NOTE
from raytx.testing.simulation.callers.operator import WHO, WHY
from raytx.testing.simulation.clusters.cluster import BOOT_MS
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.stores.database_model import Moment
from raytx.testing.simulation.stores.storage import InitialState
from raytx.testing.simulation.workload import Signal
from raytx.wire.identities import entries_for
from raytx.wire.log_messages import AppendResult, AppendStatus, LostOrdersRequest
from raytx.wire.messages import ActKind, Kind
from raytx.wire.records import Act, Begun, Decision, Record, Signalled, StoredTransaction, Woken
from simulation.engine.layered import AimedCluster, SimulatedCluster, SimulatedShard, Workload
from simulation.engine.observers.situations import Situation
from simulation.engine.operations import lost_orders
from simulation.engine.operations.orders import first_ancestor, key_of, lineage_of, order_of
from simulation.engine.operations.payments import Payments, ProviderRequest, request_of
from simulation.engine.operations.redrives import RedrivingOperator
from simulation.engine.operations.releases import with_flaw
from simulation.engine.place import SimulatedPlace

LOOK_EVERY_MS = 400
CLOSE_EVERY_MS = 3_000
# The operator cancels work that no provider has served, if it is parked after this many retries.
RETRIES_MAX = 2
# Ticks that are much later than this rightly wait for an operator, so the schedules are removed.
TICKS_LATE_MS_MAX = 10 * 24 * 3_600_000
# What the checks know about the history before the backup.
_HISTORY = ("ended", "undecided_at", "parked", "resolved_sends")


class _Backup(NamedTuple):
    state: InitialState
    wall_ms: int
    # The number of requests that the provider had got.
    requests: int
    history: dict[str, Any]
    records: list[StoredRecord]
    # The services' own databases are not in the backup, and go on until the disaster.
    moments: list[Moment]


class BackupAndRestore:
    """Takes one backup soon after a random append, so that it finds work in progress."""

    def __init__(self, cluster: SimulatedCluster, workload: Workload) -> None:
        self._lost = cluster
        self._workload = workload
        self._backup: _Backup | None = None
        self._requests: list[ProviderRequest] = []
        # The first answer to each prepare's key, and the number of requests before it.
        self._answers: dict[str, tuple[Any, int]] = {}
        appends = cluster.rng.pick("backup", (2, 2, 5)) * cluster.options.transactions
        self._appends_left = cluster.rng.between("backup", 1, appends)
        is_wanted = cluster.options.restore_after_ms and cluster.stores.saves_a_copy
        if is_wanted and cluster.rng.planned("restore"):
            cluster.on_stored.append(self._stored)
            cluster.outside.on_request = self._note_request
            cluster.outside.on_answer = self._note_answer

    def restore(self, run: Callable[[SimulatedCluster], None]) -> None:
        """Start a cluster from the backup, if there is one, and let `run` take it to its end."""
        if (backup := self._backup) is None:
            return
        lost = self._lost
        count = len(self._requests)
        early = lost.rng.between("disaster", backup.requests, count)
        moment = lost.rng.pick("last vote", backup.moments)
        count = moment.requests if lost.databases else lost.rng.pick("disaster", (early, count))
        requests = self._requests[:count]
        disaster_ms = max([moment.wall_ms, *(request.wall_ms for request in requests)])
        with self._restored(backup, disaster_ms + lost.options.restore_after_ms) as cluster:
            cluster.note(
                "restore", f"of a backup that is {cluster.wall_ms - backup.wall_ms} ms old"
            )
            moment.hand_to(cluster)
            _Reconciler(cluster, requests)
            _HeldWaitsCheck(cluster)
            _resend_events(lost, cluster)
            repeated = _repeat_lost_keys(lost, cluster, backup.wall_ms)
            known = lost_orders.known_to_providers(lost, cluster, requests)
            cluster.outside.replayed = self._answers_for(repeated & known, count)
            _cancel_some(cluster)
            _redrive_some(cluster)
            run(cluster)

    def _stored(self, _records: Iterable[tuple[Record, AppendResult]]) -> None:
        self._appends_left -= 1
        if self._appends_left == 0:
            self._lost.after(
                self._lost.rng.pick("backup after", (0, 3, 30, 900)), None, self._back_up
            )

    def _back_up(self) -> None:
        cluster = self._lost
        cluster.note("backup", f"at {cluster.wall_ms}")
        app = first = self._workload.app
        if cluster.migrations:
            app = with_flaw(first, self._workload.migrated(cluster.migrations))
        history = {name: getattr(cluster, name).copy() for name in _HISTORY}
        history |= {"outside": cluster.outside.copy(), "erasures": cluster.erasures.copy()}
        model = cluster.database_model
        now = Moment(cluster.wall_ms, len(self._requests))
        state = InitialState(
            app, cluster.stores.save(), dict(cluster.decisions), database_model=model
        )
        records = cluster.stores.whole_log()
        moments = model.moments_from_now(cluster, self._requests) if model else [now]
        self._backup = _Backup(
            state, cluster.wall_ms, len(self._requests), history, records, moments
        )

    def _note_request(self, kind: Kind, call: Call) -> None:
        self._requests.append(request_of(self._lost, kind, call))

    def _note_answer(self, key: str, answer: Any) -> None:
        self._answers.setdefault(key, (answer, len(self._requests)))

    def _answers_for(self, orders: set[str], count: int) -> dict[str, Any]:
        """Return what these orders and their descendants were answered in the first requests."""
        lost = self._lost
        family = (
            one.begun for txn, one in lost.ended.items() if first_ancestor(lost, txn) in orders
        )
        identities = tuple(begun.identity for begun in family)
        return {
            key: answer
            for key, (answer, number) in self._answers.items()
            if number < count and key.startswith(identities)
        }

    @contextmanager
    def _restored(self, backup: _Backup, wall_ms: int) -> Iterator[_RestoredCluster]:
        lost = self._lost
        # The advice is good for an hour, so neither the clock nor a late command may outrun it.
        options = replace(lost.options, skips=0, clock_jump_ms=0, late=0.0, delays=0.0)
        # The operator's own process is never killed, which only `deployments` would do.
        cluster = _RestoredCluster(
            backup.state, replace(options, migrations=0, deployments=0, variation=""), lost.rng
        )
        vars(cluster).update(backup.history)
        cluster.erased_rows = cluster.erasures.rows
        cluster.stores.inherit_log(backup.records)
        cluster.succeed(lost, wall_ms)
        if wall_ms - backup.wall_ms > TICKS_LATE_MS_MAX:
            cluster.horizon.schedules = []
        last_record = cluster.stores.read_log().last_record
        cluster.stores.notes[BACKUP_NOTE] = {"taken_ms": backup.wall_ms, "last_record": last_record}
        try:
            yield cluster
        finally:
            cluster.stores.close()
            cluster.dismantle()


class _RestoredCluster(AimedCluster):
    """A cluster whose callers only cancel, and repeat what the log has lost."""

    events_sent: tuple[Signal, ...] = ()
    # The transactions for which the operator has run a command.
    answered: frozenset[str] = frozenset()

    def resubmit(self, begun: Begun, *, has_new_field: bool) -> None:
        """Submit a lost order again. A deploy may have added a field to its input."""
        payload = begun.input
        self.repeated[begun.key] = begun.transaction
        fields = decode_plain(payload)
        # An erased input has no fields.
        if has_new_field and isinstance(fields, dict):
            payload = encode_plain(fields | {"note": ""})
        self.client.submit(begun.flow, begun.key, payload, deadline_ms=0)

    def cancel(self, key: str) -> None:
        self.client.cancel(key)

    def send_event(self, signal: Signal) -> None:
        self.events_sent += (signal,)
        self.client.signal(signal)

    @override
    def has_requests_under_way(self) -> bool:
        """Keep the clock from skipping while a command of the operator may be sent again.

        A flow that waits for a sleeper's turn may hold a late event back until that turn comes.
        """
        answered = Counter(signal.transaction for signal, _ in self.signals)
        unanswered = Counter(signal.transaction for signal in self.events_sent) - answered
        is_sending = unanswered.keys() - self.horizon.behind_sleepers
        return bool(self.client and (self.client.acting or is_sending))


class _HeldWaitsCheck:
    """Checks that no wait of the backup times out while its event may be lost."""

    def __init__(self, cluster: _RestoredCluster) -> None:
        self._cluster = cluster
        self._stages = {
            txn: len(stored.sleeper.stages) - 1
            for txn, stored in cluster.stores.read_log().held().items()
            if stored.sleeper and stored.sleeper.wait and stored.sleeper.wait.event
        }
        cluster.on_stored.append(self._stored)

    def _stored(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, result in records:
            if isinstance(record, Woken) and result.status is AppendStatus.STORED and result.stored:
                self._check(record, result.stored)

    def _check(self, wake: Woken, stored: StoredTransaction) -> None:
        cluster = self._cluster
        txn = wake.transaction
        if self._stages.pop(txn, None) != wake.stage or stored.decided or txn in cluster.answered:
            return
        assert stored.flow is not None
        if not stored.flow.wakes[-1].by_event and SimulatedPlace(cluster.stores).open_losses():
            text = f"after a restore, the wait of {txn} times out although its event may be lost"
            cluster.violation(Guarantee.KEPT, text)


class _Reconciler:
    """An operator who looks parked work up at the provider, and runs the advised command."""

    def __init__(self, cluster: _RestoredCluster, requests: list[ProviderRequest]) -> None:
        self._cluster = cluster
        self._payments = Payments(requests)
        self._references = lost_orders.export(cluster, requests)
        self._lost_work = {request.order for request in requests}
        self._retries = Counter[str]()
        self._decided_before = set(cluster.decisions)
        cluster.final_checks.append(self._check_paid_orders)
        self._checks_sleepers = cluster.rng.between("checks sleepers", 0, 1) == 0
        cluster.outside.on_request = self._check_request
        cluster.after(BOOT_MS, None, self._look)
        cluster.after(BOOT_MS, None, self._end_pauses)
        cluster.plan(cluster.rng.pick("lists after", (0, 0, 2_000)), self._list_lost_orders)
        cluster.on_stored.append(self._note_repeats)
        if cluster.rng.between("closes the loss", 0, 1) == 0:
            cluster.after(CLOSE_EVERY_MS, None, self._close_loss)

    def _list_lost_orders(self) -> None:
        """Give raytx the references that the providers' records have, and so resume sales."""
        cluster = self._cluster
        place = SimulatedPlace(cluster.stores)
        if not place.losses():
            cluster.plan(LOOK_EVERY_MS, self._list_lost_orders)
            return
        marks = entries_for(self._references)
        cluster.note("operator", "raytx reconcile --payments")
        statement = self._act_on_loss(ActKind.LIST_LOST_ORDERS)
        cluster.client.list_lost_orders(LostOrdersRequest(marks, keys=[]), statement)

    def _act_on_loss(self, kind: ActKind) -> Act:
        loss_ms = SimulatedPlace(self._cluster.stores).losses()[-1].at_ms
        return Act("", kind, WHO, WHY, self._cluster.wall_ms, loss_ms=loss_ms)

    def _note_repeats(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        for _, result in records:
            if result.status is AppendStatus.LOST:
                self._cluster.reach(Situation.REPEAT_REFUSED)
            elif result.stored and result.stored.begun.is_resubmitted:
                self._cluster.reach(Situation.REPEAT_PARKED)

    def _close_loss(self) -> None:
        """Close the loss once nothing is listed, and no served work can begin again."""
        cluster = self._cluster
        place = SimulatedPlace(self._cluster.stores)
        if place.losses() and not place.open_losses():
            return
        cluster.after(CLOSE_EVERY_MS, None, self._close_loss)
        if not (cluster.client and place.losses()) or unfinished_work(place, cluster.wall_ms):
            return
        decided = {lineage_of(cluster, txn) for txn in cluster.decisions}
        is_served = any(one.order not in decided for one in self._payments.served_before)
        has_receipts = any(server.contents.unlogged for server in cluster.databases.values())
        if not (is_served or has_receipts or are_sales_held(place)):
            cluster.note("operator", "raytx reconcile --close")
            act = self._act_on_loss(ActKind.CLOSE_LOSS)
            cluster.run_as(cluster.client, cluster.client.pause, act)

    def _end_pauses(self) -> None:
        cluster = self._cluster
        with open_log(SimulatedPlace(cluster.stores)) as log:
            pauses = log.pauses().paused
        if cluster.client:
            for pause in pauses:
                act = Act(
                    transaction="",
                    kind=ActKind.RESUME,
                    who=WHO,
                    reason=WHY,
                    at_ms=cluster.wall_ms,
                    flow=pause.flow,
                    service=pause.service,
                )
                cluster.run_as(cluster.client, cluster.client.pause, act)
        if pauses:
            cluster.after(LOOK_EVERY_MS, None, self._end_pauses)

    def _check_request(self, kind: Kind, call: Call) -> None:
        request = request_of(self._cluster, kind, call)
        if self._payments.recognizes(request):
            self._cluster.reach(Situation.KEY_RECOGNIZED)
        if harm := self._payments.apply(request) or self._blind_repeat(request):
            text = f"after a restore, {harm}, although the operator has followed the advice"
            self._cluster.violation(Guarantee.EXACTLY_ONCE, f"{text} for {call.transaction}")

    def _blind_repeat(self, request: ProviderRequest) -> str:
        """Many providers charge in the prepare, so a repeat must send nothing unchecked."""
        cluster = self._cluster
        txn = request.call.transaction
        is_repeat = order_of(request.order).partition("/")[0] in cluster.repeated.values()
        is_answered = not cluster.answered.isdisjoint({txn, first_ancestor(cluster, txn)})
        if is_repeat and request.order in self._lost_work and not is_answered:
            return f"{request.work} is sent again unchecked"
        return ""

    def _check_paid_orders(self) -> None:
        """Check that each order keeps the payments of its lost run, unless it was resolved."""
        cluster = self._cluster
        paid = [request for request in self._payments.served_before if request.kind is Kind.COMMIT]
        if not paid:
            return
        for txn in sorted(cluster.decisions.keys() - self._decided_before):
            decided = cluster.decisions[txn]
            order = lineage_of(cluster, txn)
            for step in (request.call.step for request in paid if request.order == order):
                is_kept = decided.commits is None or step in decided.commits
                if not (decided.is_resolved or (decided.decision is Decision.COMMIT and is_kept)):
                    text = f"after a restore, {txn} ends without its captured payment {step}"
                    cluster.violation(Guarantee.ATOMIC, text)

    def _look(self) -> None:
        cluster = self._cluster
        cluster.after(LOOK_EVERY_MS, None, self._look)
        if not self._has_work():
            return
        place = SimulatedPlace(cluster.stores)
        retention_ms = cluster.options.retention_ms
        found = reconciliation(place, cluster.app, cluster.wall_ms, retention_ms)
        unresolved = {work.transaction for work in found.parked if self._served_steps(work)}
        for work in found.parked:
            advice = self._advice(work)
            if advice.first != RESOLVE_OTHER_STEPS or work.transaction not in unresolved:
                self._run(advice.command)
        if self._checks_sleepers:
            for work in found.sleeping:
                command = self._advice(work).command
                if command.startswith("raytx retry"):
                    self._run(command)
        self._checks_sleepers = False
        if not found.parked:
            self._continue_later_runs(place)

    def _continue_later_runs(self, place: SimulatedPlace) -> None:
        """Do what a close does, even if this operator never closes the loss."""
        loss_ms = max((loss.at_ms for loss in place.losses()), default=0)
        for txn, stored in self._cluster.stores.read_log().held().items():
            if stored.parked and stored.decided is None and awaits_close(stored.begun, loss_ms):
                self._run(f"raytx retry {txn} --not-served")

    def _has_work(self) -> bool:
        """Whether work is parked, and the earlier commands and parkings have reached the log."""
        cluster = self._cluster
        log = self._cluster.served_log()
        if log is None or cluster.client.acting:
            return False
        for shard in map(cluster.roles.get, cluster.shard_roles):
            if not isinstance(shard, SimulatedShard) or not shard.serving or shard.unlogged:
                return False
        parked = (step for stored in log.held().values() for step in stored.parked)
        is_parked = any(step.code == ErrorCode.FAILOVER for step in parked)
        waits = (stored.sleeper.wait for stored in log.held().values() if stored.sleeper)
        may_be_held = any(
            wait and wait.event and wait.until_ms <= cluster.wall_ms for wait in waits
        )
        return self._checks_sleepers or is_parked or may_be_held

    def _served_steps(self, work: DoubtfulWork) -> list[str]:
        return self._payments.served_steps(work.provider_key) if work.provider_key else []

    def _is_in_tables(self, work: DoubtfulWork) -> bool:
        key = key_of(self._cluster, work.transaction)
        servers = self._cluster.databases.values()
        return not work.step and any(server.contents.has_committed(key) for server in servers)

    def _was_served_under_other_keys(
        self, work: DoubtfulWork, lineage: str, *, is_repeat: bool
    ) -> bool:
        """Whether a search by customer finds a redrive, or a lost run with another input."""
        seems_unserved = is_repeat and bool(work.provider_key) and not self._served_steps(work)
        has_other_input = seems_unserved and self._payments.has_served(lineage)
        return has_other_input or self._payments.has_paid_other_attempt(lineage)

    def _advice(self, work: DoubtfulWork) -> AdvisedCommand:
        """Follow the numbered instructions of `raytx reconcile`."""
        lineage = lineage_of(self._cluster, work.transaction)
        is_repeat = order_of(lineage).partition("/")[0] in self._cluster.repeated.values()
        if not work.step and self._was_served_under_other_keys(work, lineage, is_repeat=is_repeat):
            return AdvisedCommand(f"raytx resolve {work.transaction}", "")
        if is_repeat and not (work.step or work.provider_key):
            self._retries[work.transaction] += 1
            has_failed = self._retries[work.transaction] > RETRIES_MAX
            is_served = self._payments.has_served(lineage)
            return work.if_served if is_served or has_failed else work.otherwise
        steps = self._served_steps(work)
        same = work.if_same_request
        if same and shlex.split(same.command)[-1] in self._payments.confirmations(
            work.provider_key or ""
        ):
            self._cluster.reach(Situation.REQUEST_CONFIRMED)
            return same
        is_voided = not work.step and self._payments.has_voided(work.provider_key or "?")
        if steps or self._is_in_tables(work):
            advice = work.if_served
            named = work.if_steps_known
            if is_voided:
                advice = AdvisedCommand(f"raytx resolve {work.transaction}", "")
            elif named and self._cluster.rng.between("names steps", 0, 3):
                command = named.command.replace("STEP", " --served ".join(map(shlex.quote, steps)))
                advice = AdvisedCommand(command, "") if steps else work.otherwise
            is_retry = advice.command.startswith("raytx retry")
            self._cluster.reach(Situation.SERVED_RETRIED if is_retry else Situation.SERVED_RESOLVED)
            return advice
        self._retries[work.transaction] += 1
        if work.if_cancelled and (is_voided or self._retries[work.transaction] > RETRIES_MAX):
            return work.if_cancelled
        return work.otherwise

    def _run(self, command: str) -> None:
        client = self._cluster.client
        _, verb, transaction, *step = shlex.split(command.partition(" --")[0])
        words = pairwise(shlex.split(command))
        steps = tuple(value for option, value in words if option == "--served")
        served = steps if steps or command.endswith("--not-served") else None
        self._cluster.note("operator", command)
        self._cluster.answered |= {transaction}
        act = partial(client.act, ActKind[verb.upper()], transaction, "".join(step), WHO, WHY)
        self._cluster.run_as(client, partial(act, served=served))


def _resend_events(lost: SimulatedCluster, cluster: _RestoredCluster) -> None:
    """Send each flow the events that it got in the lost run, as the manual asks of an operator."""
    events: dict[str, list[Signalled]] = {}
    for entry in lost.stores.whole_log():
        event = entry.record
        if isinstance(event, Signalled) and event.origin is None:
            events.setdefault(lineage_of(lost, event.transaction), []).append(event)

    delay_ms = cluster.rng.pick("resent after", (0, 1_500))

    def resend(txn: str) -> None:
        for event in events.pop(lineage_of(cluster, txn), ()):
            signal = Signal(txn, event.event, event.item, event.body)
            cluster.plan(delay_ms, partial(cluster.send_event, signal))

    def stored(records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, result in records:
            if result.status is AppendStatus.STORED and record.transaction and events:
                resend(record.transaction)

    cluster.on_stored.append(stored)
    for txn in cluster.stores.read_log().held():
        resend(txn)


def _repeat_lost_keys(
    lost: SimulatedCluster, cluster: _RestoredCluster, backup_ms: int
) -> set[str]:
    """Let callers submit the lost orders again, and return those that keep their input."""
    unchanged = set()
    for txn in lost_orders.repeatable(lost, cluster, backup_ms):
        begun = lost.ended[txn].begun
        if cluster.stores.read_log().by_key(begun.key):
            continue
        has_new_field = cluster.rng.between("new field", 0, 2) == 0
        if not has_new_field:
            unchanged.add(txn)
        delay_ms = cluster.rng.pick("repeated after", (0, 0, 3 * CLOSE_EVERY_MS))
        cluster.plan(delay_ms, partial(cluster.resubmit, begun, has_new_field=has_new_field))
        if lost_orders.has_committed_subflow(lost, cluster, txn):
            cluster.reach(Situation.SUBFLOW_RESUBMITTED)
    return unchanged


def _cancel_some(cluster: _RestoredCluster) -> None:
    """Let callers cancel work that is undecided in the backup, whatever the lost run did."""
    for stored in cluster.stores.read_log().transactions.values():
        if stored.decided is None and cluster.rng.between("cancels", 0, 1) == 0:
            delay_ms = cluster.rng.pick("cancels after", (0, 0, 500, 2_000))
            cluster.plan(delay_ms, partial(cluster.cancel, stored.begun.key))


def _redrive_some(cluster: _RestoredCluster) -> None:
    """Redrive old and new aborts, whether or not the lost run has redriven them."""
    if cluster.options.redrive:
        operator = RedrivingOperator(cluster)
        for stored in cluster.stores.read_log().transactions.values():
            if stored.decided is not None:
                operator.consider(stored.begun, stored.decided)
