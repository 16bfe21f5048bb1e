"""Proposes a transaction's decision, and applies the decision that the log has stored."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from raytx.orchestrator.core.commit.attempts import Attempts
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.finishing import Finishing
from raytx.orchestrator.core.commit.parking import Parking
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.locks.locking_steps import Executions
from raytx.orchestrator.core.policy import failures, loss_rules
from raytx.orchestrator.core.policy.loss_rules import Permission, permits
from raytx.orchestrator.core.policy.verdicts import AbortOrder
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptCheck, ReceiptChecks
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.step_progress import AnyStep, handlers_of
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.errors import ErrorCode, InvariantViolation
from raytx.orchestrator.wire.reasons import RESOLVED, Reason
from raytx.orchestrator.wire.records import Decided, Decision, FlowEnd
from raytx.orchestrator.wire.statuses import RecentDecision

# Enum members are bound to globals for speed; see `two_phase_commit`.
_ABORT = Decision.ABORT


@dataclass(eq=False)
class Decisions:
    """Moves transactions from the first phase to the second."""

    _call: CoreCall
    _delivery: Delivery
    _attempts: Attempts
    _executions: Executions
    _parking: Parking
    _finishing: Finishing
    _open: OpenTransactions
    _receipts: ReceiptChecks

    def decide(self, txn: Transaction, decided: Decided) -> None:
        """Propose a decision. From now on no prepare is sent, and no execution restarts."""
        txn.propose(decided)
        if decided.decision is _ABORT and (
            txn.lost_run.is_in_doubt
            or self._receipts.is_needed(txn.begun, is_in_doubt=decided.is_resolved)
        ):
            self._question_abort(txn, decided)
        elif txn.lost_run.served and (
            parking := loss_rules.on_commit(txn.lost_run.served, decided)
        ):
            self._call.enforce(txn, parking)
        else:
            self._question_commit(txn, decided, self._receipts.undo_steps(txn, decided))

    def decide_cancelled(self, txn: Transaction) -> None:
        self._call.enforce(txn, failures.CANCELLED)

    def decide_resolved(self, txn: Transaction) -> None:
        """Propose an ABORT that leaves the transaction's effects at providers in place."""
        abort = self._abort(txn, ErrorCode.CANCELLED, RESOLVED, Reason.RESOLVED)
        self.decide(txn, replace(abort, is_resolved=True))

    def propose_abort(self, txn: Transaction, verdict: AbortOrder) -> None:
        """Propose ABORT, unless a decision is already stored or on its way to the log."""
        if not txn.is_undecided:
            return
        abort = replace(
            self._abort(txn, verdict.code, verdict.message, verdict.reason),
            service=verdict.service,
            step=verdict.step,
            attempts=verdict.attempts,
        )
        self.decide(txn, abort)

    def on_decided(self, txn: Transaction, decided: Decided) -> None:
        """Apply the stored decision: finish every step, and report the outcome."""
        if txn.decided is not None:
            if txn.decided.decision is not decided.decision:
                raise InvariantViolation(f"{txn!r}: the log returned two different decisions")
            return
        # If this process did not propose the decision, an earlier incarnation has already counted
        # the decision.
        if txn.deciding is not None:
            awake_ms = self._call.wall_ms - (txn.woken_ms or txn.begun.began_ms)
            counts = self._finishing.counts
            saga = txn.begun.saga
            counts.decide(saga, decided.code, awake_ms)
            counts.recent[saga].append(
                RecentDecision(decided.at_ms, decided.code, decided.transaction)
            )
        txn.apply_decision(decided, self._call.now_ms + self._finishing.apply_wait_ms)
        self._parking.clear_fault(txn)
        if decided.decision is _ABORT:
            self._delivery.log(
                txn,
                "aborted",
                "INFO",
                service=decided.service,
                step=decided.step,
                attempt=decided.attempts,
                code=decided.code,
                message=decided.message,
            )
        if txn.waits:
            self._attempts.review_waits(txn)
        self._finishing.finish(txn)

    def _append(self, txn: Transaction, decided: Decided) -> None:
        if txn.databases and txn.driver.delegate(txn, decided):
            return
        execution = txn.execution
        chains = self._executions.chains
        if execution is None or not execution.is_concluding:
            self._call.append(decided)
            return
        self._call.append(chains.guarded(execution, decided))
        chains.pass_tickets(execution, decided)

    def _question_commit(self, txn: Transaction, commit: Decided, steps: list[AnyStep]) -> None:
        """Store a decision, after any questions to databases. `steps` may have been undone."""
        if steps:
            then = partial(self._on_undo_checked, txn, commit, steps)
            self._receipts.check_undo(txn.begun, steps[0], then)
        elif (txn.databases or txn.has_direct_steps) and (
            self._may_bypass_receipt(txn, commit) or self._may_repeat_call(txn, commit)
        ):
            self._receipts.check(txn.begun, partial(self._on_commit_checked, txn, commit))
        else:
            self._append(txn, commit)

    def _on_undo_checked(
        self, txn: Transaction, commit: Decided, steps: list[AnyStep], check: ReceiptCheck
    ) -> None:
        if not self._open.has(txn) or txn.deciding is not commit:
            return
        if check.committed:
            txn.forbid_abort()
            self._call.enforce(txn, loss_rules.on_undone_subflow(steps[0].name))
        elif check.problem:
            ask = partial(self._receipts.check_undo, txn.begun, steps[0])
            self._await_databases(txn, commit, check.problem, ask)
        else:
            self._question_commit(txn, commit, steps[1:])

    def _question_abort(self, txn: Transaction, abort: Decided) -> None:
        """Keep an abort from the log, because the order may have committed in a lost run."""
        if txn.driver.awaits_stage(txn):
            # The other branches release locks, which the stage may be about to turn into holds.
            txn.postpone_abort()
        elif parking := loss_rules.on_abort(txn.evidence, abort):
            self._call.enforce(txn, parking)
        else:
            # The check lasts as long as a database is down, so nothing may stay locked meanwhile.
            self._executions.release_abandoned(txn)
            self._receipts.check(txn.begun, partial(self._on_checked, txn, abort), is_patient=True)

    def _may_bypass_receipt(self, txn: Transaction, commit: Decided) -> bool:
        is_needed = self._receipts.is_needed(txn.begun, is_in_doubt=txn.lost_run.is_in_doubt)
        return is_needed and not txn.databases.issubset(commit.sealed)

    def _may_repeat_call(self, txn: Transaction, commit: Decided) -> bool:
        """Whether a provider would serve the order twice, if it has committed under another id."""
        # Work that the log itself begins again sends the keys of its lost run.
        if not txn.lost_run.is_in_doubt or txn.lost_run.may_call_again or txn.begun.due_ms:
            return False
        steps = [txn.steps[name].step for name in commit.commits or () if name in txn.steps]
        calls = {(step.service, step.operation) for step in steps}
        calls.update((step.service, step.operation) for step in (commit.flow or FlowEnd()).performs)
        return not calls.isdisjoint(self._receipts.provider_calls)

    def _on_commit_checked(self, txn: Transaction, commit: Decided, check: ReceiptCheck) -> None:
        """Store a commit, unless it bypasses a database of the lost run or repeats its calls."""
        if not self._open.has(txn) or txn.deciding is not commit:
            return
        problem = check.problem
        direct = (one.step.service for one in txn.steps.values() if handlers_of(one.step))
        if bypassed := set(check.committed).difference(commit.sealed, direct):
            problem = (
                f"it left out the database of {min(bypassed)!r}, which has committed this order"
            )
        elif check.lost_as and self._may_repeat_call(txn, commit):
            problem = (
                f"{check.proof} as transaction {check.lost_as}, and a provider could serve it "
                "twice: resolve it if that transaction was served, or else retry with --not-served"
            )
        if problem and not (check.committed or txn.lost_run.is_in_doubt):
            self._await_databases(txn, commit, problem, partial(self._receipts.check, txn.begun))
        elif problem:
            txn.forbid_abort()
            self._call.enforce(txn, loss_rules.on_doubted_commit(problem))
        else:
            self._append(txn, commit)

    def _await_databases(
        self, txn: Transaction, commit: Decided, problem: str, ask: Callable[..., None]
    ) -> None:
        """Park an ordinary order without its locks, until all its databases answer.

        An order that a provider may have served does not come here, but stays parked until an
        operator retries it.
        """

        def resume(_: ReceiptCheck) -> None:
            if self._open.has(txn) and txn.deciding is commit:
                self._parking.retry_now(txn)

        self._executions.release_abandoned(txn)
        self._call.enforce(txn, loss_rules.on_silent_database(problem))
        ask(resume, is_patient=True)

    def _on_checked(self, txn: Transaction, abort: Decided, check: ReceiptCheck) -> None:
        """Store an abort, unless a database has committed the order."""
        if not self._open.has(txn) or txn.deciding is not abort:
            return
        if permits(check.evidence, Permission.ABORT):
            self._call.append(abort)
        elif abort.is_resolved:
            commit = Decided(
                txn.id, Decision.COMMIT, abort.at_ms, commits=[], flow=FlowEnd(), is_resolved=True
            )
            txn.propose(commit)
            self._call.append(commit)
        else:
            txn.forbid_abort()
            self._call.enforce(txn, loss_rules.on_abort_with_receipt(check.proof, abort))

    def _abort(self, txn: Transaction, code: str, message: str, reason: Reason) -> Decided:
        end = txn.driver.end_of_abort(txn)
        return Decided(
            txn.id, _ABORT, self._call.wall_ms, str(code), message, flow=end, reason_code=reason
        )
