"""A simulated operator: retries, cancels, resolves parked and other steps, pauses and resumes."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raytx.orchestrator.core.messages import ActKind
from raytx.orchestrator.core.records import Act, AppendStatus, LoggedStep, Parked, Resolved
from raytx.orchestrator.core.saga import Step

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raytx.orchestrator.core.records import AppendResult, Record
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster

WHO, WHY = "operator", "because"
# Longer than any message can be delayed.
LATER_MS = 15_000


class Operator:
    """The operator actions of one cluster, and what must hold for them."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        # Steps that are resolved in the log, until their ledgers agree.
        self._resolved: set[tuple[str, str]] = set()
        # Stored Parked records; a repeated append contains them again.
        self._stored_parked: set[Parked] = set()
        self._paused: set[tuple[str, str]] = set()
        cluster.on_stored.append(self.stored)

    def plan(self) -> None:
        cluster = self._cluster
        for _ in range(cluster.options.acts):
            at_ms = cluster.rng.between("act", 0, cluster.options.phase_ms)
            if cluster.rng.planned("act"):
                cluster.after(at_ms, None, self._act)

    def stored(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        """Check appended records: no resolution contradicts the decision, and none is lost."""
        cluster = self._cluster
        for record, result in records:
            is_wait = isinstance(record, Parked) and record.is_wait
            if result.status is not AppendStatus.STORED or is_wait:
                continue
            repeated = isinstance(record, Parked) and record in self._stored_parked
            if isinstance(record, Parked) and record.code:
                self._stored_parked.add(record)
            if isinstance(record, Resolved):
                self._check(record)
            elif isinstance(record, Parked) and (record.transaction, record.step) in self._resolved:
                if repeated:
                    continue
                if record.code:
                    cluster.violation(
                        "R", f"{record.transaction} {record.step} is parked after it was resolved"
                    )
                self._resolved.discard((record.transaction, record.step))
            elif (
                isinstance(record, Parked)
                and record.code
                and cluster.rng.hits("resolve", cluster.options.resolve)
            ):
                delay_ms = cluster.rng.between("resolved", 1, 800)
                cluster.after(
                    delay_ms,
                    None,
                    partial(self._ask, ActKind.RESOLVE, record.transaction, record.step),
                )

    def resume_all(self) -> None:
        """End all pauses, once no more faults happen."""
        for saga, service in sorted(self._paused):
            # A pause whose answer was lost may still be repeated.
            for later_ms in (0, LATER_MS, 2 * LATER_MS):
                self._cluster.after(
                    later_ms, None, partial(self._change, ActKind.RESUME, saga, service)
                )

    def _check(self, record: Resolved) -> None:
        cluster = self._cluster
        decided = cluster.decisions.get(record.transaction)
        resolved = f"{record.transaction} {record.step} is resolved as {record.decision.name}"
        if decided is None or decided.decision is not record.decision:
            found = decided.decision.name if decided else "missing"
            cluster.violation("D", f"{resolved}, but the decision is {found}")
        if (record.transaction, record.step) not in cluster.parked:
            cluster.violation("D", f"{resolved}, but was never parked")
        if record.awaited:
            self._resolved.add((record.transaction, record.step))

    def _act(self) -> None:
        cluster = self._cluster
        log = cluster.log
        if not cluster.faulty or log is None or not log.serving:
            return
        kind = cluster.rng.pick(
            "kind of act",
            (ActKind.RETRY, ActKind.RETRY, ActKind.RESOLVE, ActKind.CANCEL, ActKind.PAUSE),
        )
        stored = [
            one
            for one in log.contents.transactions.values()
            if (one.begun.saga, one.begun.version) in cluster.sagas
        ]
        if not stored:
            return
        target = cluster.rng.pick("acted on", stored)
        chosen, stages = target.begun, target.flow.stages if target.flow else []
        steps: list[Step | LoggedStep] = [*cluster.sagas[chosen.saga, chosen.version].steps]
        steps += [step for stage in stages for step in stage.steps]
        step = cluster.rng.pick(
            "acted on", steps or [LoggedStep("none", cluster.app.services[0].name, "")]
        )
        if kind is not ActKind.PAUSE:
            self._ask(kind, chosen.transaction, step.name)
            return
        what = cluster.rng.pick("paused", ((chosen.saga, ""), ("", step.service)))
        self._paused.add(what)
        self._change(kind, *what)
        cluster.after(
            cluster.rng.between("paused for", 50, 3_000),
            None,
            partial(self._change, ActKind.RESUME, *what),
        )

    def _ask(self, kind: ActKind, transaction: str, step: str) -> None:
        client = self._cluster.client
        if client is not None:
            self._cluster.run_as(client, partial(client.act, kind, transaction, step, WHO, WHY))

    def _change(self, kind: ActKind, saga: str, service: str) -> None:
        client = self._cluster.client
        if client is None:
            self._cluster.after(100, None, partial(self._change, kind, saga, service))
        else:
            act = Act("", kind, WHO, WHY, self._cluster.wall_ms, "", saga, service)
            self._cluster.run_as(client, partial(client.pause, act))
