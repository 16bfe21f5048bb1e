"""A simulated operator: retries, cancels, resolves, and pauses."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from raytx.definitions.definition import Step
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import ActKind
from raytx.wire.records import Act, LoggedStep, Parked, Record, Resolved, Staged

WHO = "operator"
WHY = "because"
# This delay exceeds the maximum delay of any message.
LATER_MS = 15_000
_ACTIONS = (ActKind.RETRY, ActKind.RETRY, ActKind.RESOLVE, ActKind.CANCEL, ActKind.PAUSE)


class SimulatedOperator:
    """The operator actions of one cluster, and the checks on them."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        # Steps that the log records as resolved but that their ledgers do not confirm yet.
        self._resolved: set[tuple[str, str]] = set()
        self._abandoned: set[tuple[str, str]] = set()
        # The Parked records stored so far. They are tracked because a retried append contains them
        # again.
        self._stored_parked: set[Parked] = set()
        self._paused: set[tuple[str, str]] = set()
        cluster.on_stored.append(self.stored)
        cluster.plan_faults("act", cluster.options.acts, self._act)

    def stored(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        """Check appended records: no resolution contradicts the decision, and none is lost."""
        for record, result in records:
            if result.status is not AppendStatus.STORED:
                continue
            if isinstance(record, Resolved):
                self._check(record)
            elif isinstance(record, Staged):
                self._abandoned.update((record.transaction, step) for step in record.abandoned)
            elif isinstance(record, Parked) and not record.is_wait:
                self._parked(record)

    def _parked(self, record: Parked) -> None:
        cluster = self._cluster
        step = (record.transaction, record.step)
        if not record.code:
            self._resolved.discard(step)
        elif step not in self._resolved:
            self._stored_parked.add(record)
            if cluster.rng.hits("resolve", cluster.options.resolve):
                resolve = partial(self._ask, ActKind.RESOLVE, *step)
                cluster.after(cluster.rng.between("resolved", 1, 800), None, resolve)
        elif record not in self._stored_parked:
            cluster.violation(Guarantee.INTACT, f"{' '.join(step)} is parked after it was resolved")

    def resume_all(self) -> None:
        """End all pauses, once no more faults happen."""
        for flow, service in sorted(self._paused):
            # Resume several times, because a pause whose answer was lost may still be retried.
            for later_ms in (0, LATER_MS, 2 * LATER_MS):
                self._resume_after(later_ms, flow, service)

    def _resume_after(self, delay_ms: int, flow: str, service: str) -> None:
        self._cluster.after(delay_ms, None, partial(self._change, ActKind.RESUME, flow, service))

    def _check(self, record: Resolved) -> None:
        if record.is_abandoned:
            self._check_abandoned(record)
        else:
            self._check_parked(record)
        if record.awaited:
            self._resolved.add((record.transaction, record.step))

    def _check_abandoned(self, record: Resolved) -> None:
        if (record.transaction, record.step) not in self._abandoned:
            problem = f"{record.transaction} {record.step} is resolved, but was never abandoned"
            self._cluster.violation(Guarantee.DECIDED, problem)

    def _check_parked(self, record: Resolved) -> None:
        cluster = self._cluster
        decided = cluster.decisions.get(record.transaction)
        resolved = f"{record.transaction} {record.step} is resolved as {record.decision.name}"
        if decided is None or decided.decision is not record.decision:
            found = decided.decision.name if decided else "missing"
            cluster.violation(Guarantee.DECIDED, f"{resolved}, but the decision is {found}")
        if (record.transaction, record.step) not in cluster.parked:
            cluster.violation(Guarantee.DECIDED, f"{resolved}, but was never parked")

    def _act(self) -> None:
        cluster = self._cluster
        log = cluster.served_log()
        if log is None:
            return
        kind = cluster.rng.pick("kind of act", _ACTIONS)
        stored = [
            stored
            for stored in log.transactions.values()
            if (stored.begun.flow, stored.begun.version) in cluster.flows
        ]
        if not stored:
            return
        target = cluster.rng.pick("acted on", stored)
        chosen = target.begun
        stages = target.flow.stages if target.flow else []
        steps: list[Step | LoggedStep] = [*cluster.flows[chosen.flow, chosen.version].steps]
        steps += [step for stage in stages for step in stage.steps]
        step = cluster.rng.pick(
            "acted on", steps or [LoggedStep("none", cluster.app.services[0].name, operation="")]
        )
        if kind is not ActKind.PAUSE:
            self._ask(kind, chosen.transaction, step.name)
            return
        what = cluster.rng.pick("paused", ((chosen.flow, ""), ("", step.service)))
        self._paused.add(what)
        self._change(kind, *what)
        self._resume_after(cluster.rng.between("paused for", 50, 3_000), *what)

    def _ask(self, kind: ActKind, transaction: str, step: str) -> None:
        client = self._cluster.client
        if client is not None:
            self._cluster.run_as(client, partial(client.act, kind, transaction, step, WHO, WHY))

    def _change(self, kind: ActKind, flow: str, service: str) -> None:
        client = self._cluster.client
        if client is None:
            self._cluster.after(100, None, partial(self._change, kind, flow, service))
        else:
            act = Act(
                transaction="",
                kind=kind,
                who=WHO,
                reason=WHY,
                at_ms=self._cluster.wall_ms,
                flow=flow,
                service=service,
            )
            self._cluster.run_as(client, partial(client.pause, act))
