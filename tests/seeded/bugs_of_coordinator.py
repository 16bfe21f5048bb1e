"""Bugs in the shard's core, before and after the decision."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_PROTOCOL, _CORE = (
    "raytx.orchestrator.core.two_phase_commit:TwoPhaseCommit",
    "raytx.orchestrator.core.coordinator:Coordinator",
)
_PREPARES = "raytx.orchestrator.core.prepares:Prepares"
_DECISIONS = "raytx.orchestrator.core.decisions:Decisions"
_FINISHING = "raytx.orchestrator.core.finishing:Finishing"
_RECOVERY = "raytx.orchestrator.core.recovery:Recovery"

_DECIDE_COMMIT = "self._decisions.decide(txn, decided)"
_SECOND_DECISION = Edit(
    f"{_DECISIONS}.decide_abort",
    "if txn.deciding is not None or txn.decided is not None:",
    "if txn.decided is not None:",
)

BEFORE_THE_DECISION: Final = (
    Bug(
        "prepares are sent before Begun is durable",
        "the first prepares leave while Begun is on its way to the log",
        (
            Edit(
                f"{_CORE}._submit",
                "self._call.append(admitted.begun)",
                "self._call.append(admitted.begun)\n        self._protocol.start(admitted)",
            ),
        ),
    ),
    Bug(
        "commits are sent before COMMIT is durable",
        "commits leave while COMMIT is on its way to the log",
        (
            Edit(
                f"{_PREPARES}._commit_saga",
                _DECIDE_COMMIT,
                f"{_DECIDE_COMMIT}\n    for each in txn.steps.values():\n"
                "        if not each.step.is_performed:\n"
                "            self._decisions._finishing._send_finish("
                "txn, each, type(each.kind).COMMIT)",
            ),
        ),
    ),
    Bug(
        "the outcome is reported before it is durable",
        "the caller gets COMMITTED while COMMIT is on its way to the log",
        (
            Edit(
                f"{_PREPARES}._commit_saga",
                _DECIDE_COMMIT,
                "from raytx.orchestrator.wire.messages import OutcomeMessage, OutcomeStatus\n"
                "    "
                f"{_DECIDE_COMMIT}\n    for caller in txn.callers:\n"
                "        self._call.effects.outcomes.append(("
                "caller, OutcomeMessage(caller.number, txn.id, OutcomeStatus.COMMITTED)))",
            ),
        ),
    ),
    Bug(
        "performed before the commit",
        "a step that is never undone is performed when all have voted, before COMMIT is durable",
        (
            Edit(
                f"{_PREPARES}._commit_saga",
                _DECIDE_COMMIT,
                f"{_DECIDE_COMMIT}\n    for each in txn.saga.performs:\n"
                "        self._decisions._finishing.perform(txn, txn.steps[each.name])",
            ),
        ),
    ),
    Bug(
        "decided with a vote missing",
        "COMMIT is decided one vote too early",
        (
            Edit(
                f"{_PREPARES}.on_yes",
                "None and not txn.votes_missing:",
                "None and txn.votes_missing <= 1:",
            ),
        ),
    ),
    Bug(
        "a duplicate vote counts twice",
        "a duplicate yes replaces one that is missing",
        (
            Edit(
                f"{_PROTOCOL}.on_reply",
                "elif progress.phase is _SENT:",
                "elif progress.phase < _FINISHING:",
            ),
        ),
    ),
    Bug(
        "an error counts as a yes",
        "a transient error counts as a vote",
        (
            Edit(
                f"{_PREPARES}.on_vote",
                "if status is _YES:",
                "if status in (Status.YES, Status.ERROR):",
            ),
        ),
    ),
    Bug(
        "a reply counts for the newest transaction",
        "replies are not matched by transaction",
        (
            Edit(
                f"{_CORE}.receive",
                "txn = open_by_id.get(reply.transaction)",
                "txn = open_by_id.get(reply.transaction) or "
                "next(reversed(self._open.by_id.values()), None)",
            ),
        ),
    ),
    Bug(
        "the deadline aborts over a COMMIT in flight",
        "a shard that waits for the log until the deadline aborts in memory",
        (
            Edit(f"{_PROTOCOL}.on_due", "txn.deciding is None and ", ""),
            Edit(
                f"{_PREPARES}.on_deadline",
                "pending = [p for p in txn",
                "if txn.deciding is not None:\n"
                "        self._decisions.on_decided(txn, Decided(txn.id, Decision.ABORT, 0))\n"
                "        return\n    pending = [p for p in txn",
            ),
        ),
    ),
    Bug(
        "the shard's own proposal is obeyed",
        "ABORT is proposed over a COMMIT in flight, and obeyed though the log answers COMMIT",
        (
            _SECOND_DECISION,
            Edit(
                f"{_CORE}._on_decided",
                "self._protocol.decisions.on_decided(txn, result.decided)",
                "self._protocol.decisions.on_decided(txn, record)",
            ),
        ),
    ),
    Bug(
        "a cancel is answered before the decision is known",
        "a cancel is answered with ABORTED without waiting for the decision in the log",
        (
            Edit(
                f"{_RECOVERY}.join",
                "if subscriber.cancel:",
                "if subscriber.cancel:\n"
                "            from raytx.orchestrator.wire.messages import OutcomeMessage, "
                "OutcomeStatus\n"
                "            txn.callers.remove(subscriber.caller)\n"
                "            self._call.effects.outcomes.append((subscriber.caller, "
                "OutcomeMessage(subscriber.caller.number, txn.id, OutcomeStatus.ABORTED)))",
            ),
        ),
    ),
)

AFTER_THE_DECISION: Final = (
    Bug(
        "ended before the last ack",
        "Ended is written while one acknowledgement is missing",
        (
            Edit(
                f"{_FINISHING}.end_if_done", "if not txn.is_finished or", "if txn.unfinished > 1 or"
            ),
        ),
    ),
    Bug(
        "ended when parked",
        "a parked step counts as acknowledged",
        (
            Edit(
                f"{_FINISHING}._park",
                "progress.parked = txn.may_be_parked = True",
                "progress.parked = txn.may_be_parked = True\n"
                "    txn.move_step(progress, StepEvent.SKIP)",
            ),
        ),
        "trip",
    ),
    Bug(
        "a parked step is never retried",
        "a parked step is never tried again",
        (
            Edit(
                f"{_PROTOCOL}.retry_step",
                "self.finishing.park_if_exhausted(txn, progress)",
                "self.finishing.park_if_exhausted(txn, progress)\n"
                "            if progress.parked:\n"
                "                progress.due_ms = NEVER_MS\n"
                "                return",
            ),
        ),
        "trip",
    ),
    Bug(
        "a recovery rolls back only what it has sent",
        "steps that an earlier process may have sent are not rolled back",
        (Edit(f"{_FINISHING}.finish", " or txn.recovered or", " or"),),
    ),
    Bug(
        "only votes are rolled back",
        "a prepare that was sent and not answered is not rolled back",
        (
            Edit(
                f"{_FINISHING}.finish",
                "progress.phase is not Phase.WAITING or txn.recovered",
                "progress.phase is Phase.YES or txn.recovered",
            ),
        ),
    ),
    Bug(
        "rollbacks in any order",
        "a saga that asks for the reversed order does not get it",
        (Edit(f"{_FINISHING}._rollback_in_order", "not txn.rolls_back_in_reverse", "True"),),
        "trip",
    ),
    Bug(
        "results lost at recovery",
        "the votes in the answers to commits are not kept: a perform is built without them",
        (
            Edit(
                f"{_FINISHING}.on_reply",
                "txn.set_result(progress, reply.result)",
                "txn.set_result(progress, b'\\xc0')",
            ),
        ),
        "trip",
    ),
    Bug(
        "performed without its reads",
        "Perform does not wait for the acks of the steps it reads",
        (
            Edit(
                "raytx.orchestrator.core.transaction:unknown_results",
                "known = progress.phase is _DONE or ",
                "known = progress.phase is not Phase.WAITING or ",
            ),
        ),
        "trip",
    ),
    Bug(
        "an old ack counts",
        "an acknowledgement of an earlier message counts for the current one",
        (
            Edit(f"{_PROTOCOL}.on_reply", "reply.kind is not progress.kind or ", ""),
            Edit(
                f"{_FINISHING}.on_reply",
                "if reply.status is not _ACK and",
                "if reply.status not in (Status.ACK, Status.YES) and",
            ),
        ),
    ),
    Bug(
        "a fenced transaction is reported as aborted",
        "a fenced shard answers ABORTED instead of having the callers ask again",
        (
            Edit(
                f"{_CORE}._hand_over",
                "self._call.ask_to_retry(caller)",
                "self._call.effects.outcomes.append((caller, OutcomeMessage(caller.number, "
                "txn.id, OutcomeStatus.ABORTED)))",
            ),
        ),
    ),
)
