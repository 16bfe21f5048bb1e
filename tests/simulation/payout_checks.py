"""The operator and the checks of `payouts.py`, which judge by what the provider has served."""

import re
from collections import Counter
from functools import partial

import msgspec

from raytx import Call
from raytx.errors import CATALOGUE, ErrorCode
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.orchestrator.core.state.states import RunState
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.shared_policy.provider_keys import current_attempt
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.wire.messages import ActKind, Command, Kind, Redrive
from raytx.wire.records import Decision, StoredTransaction
from raytx.wire.replacements import plain_name
from raytx.wire.step_names import StepKind

OWN_ABORT = "REJECTED"
KEYS_KEPT_MS = 24 * 3_600_000
LOOK_EVERY_MS = 700
# By then, every request has reached the provider or is lost.
QUIET_MS = 10_000
# The operator gives a deadlock this many looks to end by itself.
PATIENCE = 20
_RESULT = msgspec.msgpack.encode({"digest": 0})
_FAILURE = re.compile(r"cannot be undone, but .* has failed with (\w+)")


class PayoutChecks:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        # For each transaction and step: when the provider first got each idempotency key.
        self._served: dict[tuple[str, str], dict[str, int]] = {}
        self._sent_ms: dict[tuple[str, str], int] = {}
        self._looks = Counter[str]()
        outside = cluster.outside
        self._next_observer = outside.on_request
        if cluster.is_restored:
            for request in self._next_observer.__self__._payments.served_before:  # type: ignore[attr-defined]
                self._note(request.kind, request.call, request.wall_ms)
        outside.on_request = self._on_request
        cluster.on_call.append(self._on_call)
        cluster.final_checks.append(self._check)
        cluster.after(LOOK_EVERY_MS, None, self._look)

    def _on_request(self, kind: Kind, call: Call) -> None:
        self._note(kind, call, self._cluster.wall_ms)
        if self._next_observer is not None:
            self._next_observer(kind, call)

    def _note(self, kind: Kind, call: Call, wall_ms: int) -> None:
        if kind is Kind.PERFORM:
            keys = self._served.setdefault((call.transaction, call.step), {})
            keys.setdefault(call.idempotency_key, wall_ms)

    def _on_call(self, command: Command) -> None:
        """The provider would take a call under a key that it has forgotten for a new one."""
        cluster = self._cluster
        step = command.transaction, command.step
        if command.step_kind is not StepKind.PIVOT:
            return
        self._sent_ms[step] = cluster.now_ms
        first_ms = min(self._served.get(step, {}).values(), default=cluster.wall_ms)
        # A random retry says that the provider has no record of the call.
        is_misled = cluster.options.acts or cluster.options.clock_jump_ms
        if cluster.wall_ms - first_ms >= KEYS_KEPT_MS and not is_misled:
            self._twice(*step, "its key was forgotten")

    def _check(self) -> None:
        cluster = self._cluster
        history = cluster.ended | cluster.stores.read_log().transactions
        counts = Counter[tuple[str, str]]()
        for (transaction, step), keys in self._served.items():
            counts[transaction, plain_name(step)] += len(keys)
            if counts[transaction, plain_name(step)] > 1:
                self._twice(transaction, step, "it got another key")
            if transaction in history:
                self._check_abort(history[transaction], step)
        for transaction, stored in history.items():
            origin = stored.begun.origin
            if isinstance(origin, Redrive) and "kept" not in origin.include:
                for step in (step for old, step in self._served if old == origin.transaction):
                    self._twice(transaction, step, "it was redriven without --include kept")

    def _check_abort(self, stored: StoredTransaction, step: str) -> None:
        decided = stored.decided
        if decided is None or decided.decision is Decision.COMMIT or decided.is_resolved:
            return
        answer = answers_of(stored).get(step)
        is_answered = answer is not None and not answer.code
        if not is_answered or (step.startswith("pay") and decided.code != OWN_ABORT):
            why = f"{decided.code}: {decided.message}"
            text = f"{decided.transaction} has aborted after its step {step} was served, with {why}"
            self._cluster.violation(Guarantee.ATOMIC, text)

    def _twice(self, transaction: str, step: str, why: str) -> None:
        text = f"step {step} of {transaction} takes effect twice, because {why}"
        self._cluster.violation(Guarantee.EXACTLY_ONCE, text)

    def _look(self) -> None:
        cluster = self._cluster
        cluster.after(LOOK_EVERY_MS, None, self._look)
        if cluster.client is None or cluster.client.acting:
            return
        shards = [one for one in cluster.roles.values() if isinstance(one, SimulatedShard)]
        for txn in [txn for shard in shards for txn in shard.open if txn.protection]:
            if step := txn.pivots.unanswered:
                self._answer(txn, step.name)
            elif txn.run_state is RunState.PARKED:
                self._attend(txn)

    def _answer(self, txn: Transaction, step: str) -> None:
        """Say what the provider knows about a call that has no answer."""
        cluster = self._cluster
        is_parked = txn.run_state is RunState.PARKED
        is_forgotten = is_parked and txn.trouble.parked_by[0] == ErrorCode.KEY_FORGOTTEN
        is_quiet = cluster.now_ms - self._sent_ms.get((txn.id, step), -QUIET_MS) >= QUIET_MS
        if (txn.id, step) in self._served:
            if is_forgotten or cluster.rng.hits("early result", 0.2 * cluster.faulty):
                self._act(ActKind.RESOLVE, txn, step, result=_RESULT)
        elif is_forgotten and is_quiet:
            may_cancel = txn.protection.step == step and not txn.lost_run.served
            if may_cancel and cluster.rng.between("gives up", 0, 1):
                self._act(ActKind.CANCEL, txn, served=())
            else:
                self._state_unserved(txn, step)

    def _state_unserved(self, txn: Transaction, step: str) -> None:
        """Ask for the call again. The operator may send the same statement once more, later."""
        cluster = self._cluster
        if (log := cluster.served_log()) is None:
            return
        acts = [one.act for one in log.acts.values() if one.act.transaction == txn.id]
        state = partial(self._act, ActKind.RETRY, txn, step, attempt=current_attempt(acts, step))
        state()
        if cluster.rng.hits("statement twice", 0.5):
            cluster.after(cluster.rng.between("again", 1, 3_000), None, state)

    def _attend(self, txn: Transaction) -> None:
        """Resolve a flow only for a cause that would have aborted it without its payout."""
        failure = _FAILURE.search(txn.trouble.parked_by[1])
        code = failure[1] if failure else ErrorCode.FLOW_FAILED
        if code == ErrorCode.HELD:
            self._looks[txn.id] += 1
        if code not in CATALOGUE or self._looks[txn.id] > PATIENCE:
            self._act(ActKind.RESOLVE, txn)

    def _act(self, kind: ActKind, txn: Transaction, step: str = "", **finding: object) -> None:
        cluster = self._cluster
        cluster.note("operator", f"{kind.name} {txn.id} {step} {finding}")
        act = partial(cluster.client.act, kind, txn.id, step, "operator", "looked up", **finding)
        cluster.run_as(cluster.client, act)
