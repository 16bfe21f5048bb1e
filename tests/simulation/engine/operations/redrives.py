"""An operator who redrives aborted work."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.redrive_rules import CAUTIONS
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import ActKind
from raytx.wire.records import Act, Begun, Decided, Decision, Record, StoredTransaction
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.situations import Situation

# Each attempt may abort again or start further work, so a schedule needs a limit.
REDRIVEN_MAX: Final = 4
# After a loss has been closed, only the operator's records can show that a redrive is safe.
_WAIVED: Final = tuple(word for word in CAUTIONS if word != "restored")
_DELAYS_MS: Final = (0, 0, 5, 200, 1_500)


class RedrivingOperator:
    """Redrives aborts during the faults, racing with a second operator and with callers."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._seen: set[str] = set()
        self._stored_attempts: set[str] = set()
        self._left = REDRIVEN_MAX
        cluster.on_stored.append(self._stored)

    def consider(self, begun: Begun, decided: Decided) -> None:
        cluster = self._cluster
        rng = self._cluster.rng
        txn = begun.transaction
        # The flow's bug is never fixed, so it would park the new attempt for ever.
        has_bug = decided.code == ErrorCode.FLOW_FAILED
        if txn in self._seen or decided.decision is Decision.COMMIT or has_bug:
            return
        self._seen.add(txn)
        # Most aborts of subflows are left alone, or refusals would use up the limit.
        if begun.called_by and not rng.hits("redrive of a child", 0.2):
            return
        if not (self._left and rng.hits("redrive", cluster.options.redrive)):
            return
        self._left -= 1
        include = rng.pick("included", (_WAIVED, ("notified", "signalled", "submitted")))
        after_ms = rng.pick("redriven after", _DELAYS_MS)
        for _ in range(rng.between("operators", 1, 2)):
            redrive = partial(self._ask, ActKind.REDRIVE, txn, include)
            cluster.plan(after_ms + rng.pick("second operator", _DELAYS_MS), redrive)
        racers: tuple[Callable[[], None], ...] = (
            lambda: None,
            lambda: cluster.client.look_up(begun.key),
            lambda: cluster.client.cancel(begun.key),
            partial(self._ask, ActKind.CANCEL, txn, ()),
        )
        cluster.plan(after_ms + rng.pick("racer after", _DELAYS_MS), rng.pick("racer", racers))

    def _ask(self, kind: ActKind, transaction: str, include: tuple[str, ...]) -> None:
        self._cluster.client.act(kind, transaction, "", "operator", "fixed", include=include)

    def _stored(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        cluster = self._cluster
        for record, result in records:
            if isinstance(record, Begun) and record.redrive_of:
                self._count(record.transaction, result)
            elif isinstance(record, Act) and result.redriven_as:
                cluster.reach(Situation.CANCEL_OVERTAKEN)
            elif isinstance(record, Decided) and result.decided and cluster.faulty:
                stored = self._find(record.transaction)
                if stored is not None:
                    self.consider(stored.begun, result.decided)

    def _find(self, transaction: str) -> StoredTransaction | None:
        log = self._cluster.served_log()
        return log.transactions.get(transaction) if log else None

    def _count(self, attempt: str, result: AppendResult) -> None:
        cluster = self._cluster
        if result.status is AppendStatus.BOUND:
            cluster.reach(Situation.REDRIVE_REPEATED)
        elif result.status is AppendStatus.STORED and attempt not in self._stored_attempts:
            self._stored_attempts.add(attempt)
            cluster.reach(Situation.REDRIVEN)
            stored = self._find(attempt)
            if stored and stored.begun.due_ms:
                cluster.reach(Situation.REDRIVEN_IN_DOUBT)
