"""Backs a schedule's cluster up, and later starts a second cluster from that backup.

The first cluster runs to its end, so that all its checks apply. The time of the disaster is chosen
afterwards: the provider keeps the requests that it had got by then, and the rest never happened.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from raytx.actors.runtime.operation import Call
from raytx.orchestrator.admin.deployed import open_log
from raytx.orchestrator.admin.loss_advice import RESOLVE_OTHER_STEPS, AdvisedCommand
from raytx.orchestrator.admin.reconcile import DoubtfulWork, reconciliation
from raytx.orchestrator.definitions.settings import FaultSettings
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.storage.restores import BACKUP_NOTE
from raytx.orchestrator.transaction_log.lost_work import RESENT_EVENTS_MS
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.orchestrator.wire.messages import ActKind, Kind, Parent
from raytx.orchestrator.wire.records import (
    Act,
    AppendResult,
    AppendStatus,
    Begun,
    Record,
    Signalled,
    StoredTransaction,
)
from raytx.testing.simulation.aimed_cluster import AimedCluster
from raytx.testing.simulation.cluster import BOOT_MS, SimulatedCluster
from raytx.testing.simulation.databases.disasters import Moment, moments_from_now
from raytx.testing.simulation.guarantees import Guarantee
from raytx.testing.simulation.operations.payments import Payments, ProviderRequest
from raytx.testing.simulation.operations.releases import with_flaw
from raytx.testing.simulation.operator import WHO, WHY
from raytx.testing.simulation.place import SimulatedPlace
from raytx.testing.simulation.shard import SimulatedShard
from raytx.testing.simulation.situations import Situation
from raytx.testing.simulation.storage import InitialState
from raytx.testing.simulation.workload import Signal, Workload

LOOK_EVERY_MS = 400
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
        self._lost, self._workload = cluster, workload
        self._backup: _Backup | None = None
        self._requests: list[ProviderRequest] = []
        appends = cluster.rng.pick("backup", (2, 2, 5)) * cluster.options.transactions
        self._appends_left = cluster.rng.between("backup", 1, appends)
        is_wanted = cluster.options.restore_after_ms and cluster.stores.saves_a_copy
        if is_wanted and cluster.rng.planned("restore"):
            cluster.on_stored.append(self._stored)
            cluster.outside.on_request = self._note_request

    def restore(self, run: Callable[[SimulatedCluster], None]) -> None:
        """Start a cluster from the backup, if there is one, and let `run` take it to its end."""
        if (backup := self._backup) is None:
            return
        lost, count = self._lost, len(self._requests)
        early = lost.rng.between("disaster", backup.requests, count)
        moment = lost.rng.pick("last vote", backup.moments)
        count = moment.requests if lost.databases else lost.rng.pick("disaster", (early, count))
        requests = self._requests[:count]
        disaster_ms = max([moment.wall_ms, *(one.wall_ms for one in requests)])
        with self._restored(backup, disaster_ms + lost.options.restore_after_ms) as cluster:
            cluster.note(
                "restore", f"of a backup that is {cluster.wall_ms - backup.wall_ms} ms old"
            )
            moment.hand_to(cluster)
            _Reconciler(cluster, Payments(requests))
            _resend_events(lost, cluster)
            _resubmit_committed(lost, cluster)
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
        state = InitialState(app, cluster.stores.save(), dict(cluster.decisions))
        records, moments = cluster.stores.whole_log(), moments_from_now(cluster, self._requests)
        self._backup = _Backup(
            state, cluster.wall_ms, len(self._requests), history, records, moments
        )

    def _note_request(self, kind: Kind, call: Call) -> None:
        self._requests.append(_request(self._lost, kind, call))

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
    """A cluster whose callers only repeat what the log has lost."""

    events_sent = 0

    @property
    def has_commands_under_way(self) -> bool:
        # An event or a submit may wait until the operator has dealt with its parked flow.
        return bool(self.client.waiting > self.events_sent - len(self.signals) + self._submitting)

    @property
    def _submitting(self) -> int:
        return len(self.submits) - len(self.answers) + int(self.client.following)

    def resubmit(self, begun: Begun) -> None:
        self.client.submit(begun.saga, begun.key, begun.input, 0)

    def send_event(self, signal: Signal) -> None:
        self.events_sent += 1
        self.client.signal(signal)

    def _choose_service_faults(self) -> Mapping[str, FaultSettings]:
        """Inject no refusals at providers, which repeat their answer to a key that they know."""
        calling = {one.name for one in self.app.services if one.external_operations()}
        return {
            name: faults.model_copy(update={"decline": 0.0}) if name in calling else faults
            for name, faults in super()._choose_service_faults().items()
        }

    def has_requests_under_way(self) -> bool:
        """Keep the clock from skipping while a command of the operator may be sent again."""
        return bool(self.client and self.client.waiting > self._submitting)


class _Reconciler:
    """An operator who looks parked work up at the provider, and runs the advised command."""

    def __init__(self, cluster: _RestoredCluster, payments: Payments) -> None:
        self._cluster, self._payments = cluster, payments
        self._retries, self._restored_ms = Counter[str](), cluster.wall_ms
        cluster.outside.on_request = self._check_request
        cluster.after(BOOT_MS, None, self._look)
        cluster.after(BOOT_MS, None, self._end_pauses)

    def _end_pauses(self) -> None:
        cluster = self._cluster
        with open_log(SimulatedPlace(cluster.stores)) as log:
            pauses = log.pauses().paused
        for one in pauses if cluster.client else ():
            act = Act("", ActKind.RESUME, WHO, WHY, cluster.wall_ms, "", one.saga, one.service)
            cluster.run_as(cluster.client, cluster.client.pause, act)
        if pauses:
            cluster.after(LOOK_EVERY_MS, None, self._end_pauses)

    def _check_request(self, kind: Kind, call: Call) -> None:
        request = _request(self._cluster, kind, call)
        if self._payments.recognizes(request):
            self._cluster.reach(Situation.KEY_RECOGNIZED)
        if (harm := self._payments.apply(request)) and not self._has_missed_event(call):
            text = f"after a restore, {harm}, although the operator has followed the advice"
            self._cluster.violation(Guarantee.EXACTLY_ONCE, f"{text} for {call.transaction}")

    def _has_missed_event(self, call: Call) -> bool:
        """Whether the work follows a wait for an event that has outlasted the week of doubt.

        raytx then assumes that the lost run waited as well; see docs/how-to/back-up.md.
        """
        return any(
            (wait := one.flow.stages[woken.stage].wait) and wait.event
            for one in _with_ancestors(self._cluster, call.transaction)
            if one.flow
            for woken in one.flow.wakes
            if woken.at_ms > self._restored_ms + RESENT_EVENTS_MS
        )

    def _look(self) -> None:
        cluster = self._cluster
        cluster.after(LOOK_EVERY_MS, None, self._look)
        if not self._has_work():
            return
        parked = reconciliation(SimulatedPlace(cluster.stores), cluster.app, cluster.wall_ms).parked
        unresolved = {one.transaction for one in parked if one.step and self._is_served(one)}
        for work in parked:
            advice = self._advice(work)
            if advice.first != RESOLVE_OTHER_STEPS or work.transaction not in unresolved:
                self._run(advice.command)

    def _has_work(self) -> bool:
        """Whether work is parked, and the earlier commands and parkings have reached the log."""
        cluster, log = self._cluster, self._cluster.served_log()
        if log is None or cluster.has_commands_under_way:
            return False
        for shard in map(cluster.roles.get, cluster.shard_roles):
            if not isinstance(shard, SimulatedShard) or not shard.serving or shard.unlogged:
                return False
        parked = (step for one in log.held().values() for step in one.parked)
        return any(step.code == ErrorCode.FAILOVER for step in parked)

    def _is_served(self, work: DoubtfulWork) -> bool:
        if not work.step and self._has_receipt(work.key):
            return True
        return work.provider_key is not None and self._payments.has_served(work.provider_key)

    def _has_receipt(self, key: str) -> bool:
        servers = self._cluster.databases.values()
        identities = {one.receipt.identity for server in servers for one in server.contents.commits}
        stored = self._cluster.log.contents.by_key(key)
        return stored is not None and stored.begun.receipt_identity in identities

    def _advice(self, work: DoubtfulWork) -> AdvisedCommand:
        if self._is_served(work):
            is_retry = work.if_served.command == work.otherwise.command
            self._cluster.reach(Situation.SERVED_RETRIED if is_retry else Situation.SERVED_RESOLVED)
            return work.if_served
        self._retries[work.transaction] += 1
        if work.if_cancelled and self._retries[work.transaction] > RETRIES_MAX:
            return work.if_cancelled
        return work.otherwise

    def _run(self, command: str) -> None:
        client = self._cluster.client
        _, verb, transaction, *step = command.partition(" --")[0].split()
        self._cluster.note("operator", command)
        act = partial(client.act, ActKind[verb.upper()], transaction, "".join(step), WHO, WHY)
        self._cluster.run_as(client, act)


def _resend_events(lost: SimulatedCluster, cluster: _RestoredCluster) -> None:
    """Send each flow the events that it got in the lost run, as the manual asks of an operator."""
    events: dict[str, list[Signalled]] = {}
    for one in lost.stores.whole_log():
        if isinstance(event := one.record, Signalled) and event.origin is None:
            events.setdefault(_lineage(lost, event.transaction), []).append(event)

    def resend(txn: str) -> None:
        for one in events.pop(_lineage(cluster, txn), ()):
            cluster.plan(0, partial(cluster.send_event, Signal(txn, one.event, one.item, one.body)))

    def stored(records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, result in records:
            if result.status is AppendStatus.STORED and record.transaction and events:
                resend(record.transaction)

    cluster.on_stored.append(stored)
    for txn in cluster.stores.read_log().held():
        resend(txn)


def _resubmit_committed(lost: SimulatedCluster, cluster: _RestoredCluster) -> None:
    """Let callers repeat the orders that a service's database has, but the log has lost."""
    servers = cluster.databases.values()
    committed = {vote.transaction for server in servers for vote in server.ever_committed}
    for begun in (lost.ended[txn].begun for txn in sorted(committed - cluster.ended.keys())):
        if begun.origin is None and not cluster.stores.read_log().by_key(begun.key):
            cluster.plan(0, partial(cluster.resubmit, begun))


def _request(cluster: SimulatedCluster, kind: Kind, call: Call) -> ProviderRequest:
    return ProviderRequest(
        cluster.wall_ms, kind, call, f"{_lineage(cluster, call.transaction)} {call.step}"
    )


def _lineage(cluster: SimulatedCluster, transaction: str) -> str:
    """Name a transaction by what caused it, which stays the same if it begins again."""
    first, *started = [one.begun for one in _with_ancestors(cluster, transaction)]
    steps = (one.origin.step for one in started if isinstance(one.origin, Parent))
    return "/".join([first.key if first.origin else first.transaction, *steps])


def _with_ancestors(cluster: SimulatedCluster, transaction: str) -> list[StoredTransaction]:
    log = cluster.served_log()
    known = cluster.ended.get(transaction) or (log.transactions.get(transaction) if log else None)
    stored = known or cluster.stores.read_log().transactions[transaction]
    if isinstance(parent := stored.begun.origin, Parent):
        return [*_with_ancestors(cluster, parent.transaction), stored]
    return [stored]
