"""The rare situations that the protocol's rules exist for, and which of them a schedule reached.

To add a situation, name it here and call `cluster.reach` where the simulator observes it. The
search then aims faults at it, and the tests fail unless generated schedules reach it.
"""

from __future__ import annotations

from enum import StrEnum

from raytx.testing.simulation.observers.reached import Reached


class Situation(StrEnum):
    """A situation, with its description in reports."""

    REDO_LOST = "a redo of a lost commit"
    REDO_APPLIED = "a redo of a commit that was not lost"
    REDO_OLD = "a redo below the watermark"
    REDO_OUTDATED = "a list of redos that the log's watermark has overtaken"
    REDO_HOLD = "a redo of a hold"
    REDO_QUANTITY = "a redo of a quantity"
    REDO_SEVERAL = "a redo of several commits"
    REDO_STORED = "a restart with the stored vote of a committed transaction"
    VOTES_REFUSED = "a decision on carried votes that the log refuses"

    CHAIN = "a vote that rests on another transaction"
    CHAIN_BROKEN = "a rollback at the head of a chain"
    CHAIN_COMMITTED = "a commit that arrives while another entry is ahead"
    WOUND = "a wound"
    WOUND_IN_CHAIN = "a wound inside a chain"
    WOUND_DECIDED = "a wound of a decided transaction"
    DOUBTED = "a step that fails on pending writes"
    ENTRY_SUPERSEDED = "a new shard that takes over stored locks"
    EXECUTION_LATE = "a prepare of a replaced execution"
    VOTES_VOID = "a step that waits and gives up the locks of earlier steps"
    STRICT_WAITS = "a strict step that waits"
    STRICT_DOUBTED = "a strict step that fails on outdated results"
    WAITS_TWICE = "a step that waits while its votes at another service are void"
    LEFT_OUT = "an execution that leaves out a step"
    SIBLING_LEFT_OUT = "an execution that leaves out the sibling of a failed step"
    NEEDED_AFTER_ALL = "a step that was left out and is needed after all"
    VOTE_ORPHANED = "a vote of an ended transaction"

    HELD = "a step that is refused because of a hold"
    REWIND = "a rewind of a flow's holds"
    HEIR_WAITS = "a deadlock's survivor that is queued for the victim's key"
    ASIDE = "a waiter that steps aside"
    ASIDE_WITH_SQL = "such a waiter that has run SQL steps"
    TOO_LITTLE = "a take of more than is left"
    UNDECIDED = "a take or add that waits for the amounts of others"
    OVERDUE = "such a step that is overdue"
    UNDO = "an undo of a failed gather or attempt"
    HOLD_UNSETTLED = "a part that ends inside a gather or attempt"
    HOLD_UNDONE = "a part that only undoes held steps"
    RESUME_IN_FAILOVER = "a resume during a failover of its shard"
    RESUME_OLD = "a resume below the watermark"
    HOLD_ROLLED_BACK = "a rollback of a hold"
    HOLD_RELOADED = "a restart of a service with holds"

    REPLACED = "a rerun that replaces its calls"
    ABANDONED = "a stage that abandons a step"
    EVENT_LATE = "an event that comes too late"
    EVENT_HELD = "an event that is held between two waits"
    SIGNAL_HELD = "such an event from another flow"
    WAKE_OLD = "a wake below the watermark"
    FLOW_RECOVERED = "a takeover of a flow that has woken"
    SENT_AGAIN = "a start or signal that has already taken effect"
    DEFERRED = "a committed transaction that is deferred"
    RESOLVED = "a step that an operator resolves"
    REDRIVEN = "a redrive"
    REDRIVE_REPEATED = "a redrive that finds its key moved already"
    CANCEL_OVERTAKEN = "a cancel that a redrive has overtaken"

    SUBFLOW_DO = "a subflow's `do`"
    SUBFLOW_UNDO = "a subflow's `undo`"
    SUBFLOW_RETRIED = "a further try of either"
    SUBFLOW_LATE = "a try that the log refuses because its parent has gone on"
    SUBFLOW_OLD = "a try whose parent is below the watermark"
    SUBFLOW_IN_DOUBT = "a try whose parent predates a restore"
    SUBFLOW_REDRIVEN = "a try whose parent is a redrive"
    SUBFLOW_RESUBMITTED = "a lost parent of a committed subflow that is submitted again"

    SEALED = "a vote in a service's own database"
    DIRECT_STEP = "a database commits a call of a direct step"
    SQL_UNDO = "an undo of SQL steps"
    SQL_RERUN = "a flow that has lost its open transaction"
    SQL_DEADLOCK = "a deadlock in an app with such databases"
    LOCK_TIMEOUT = "an SQL step whose wait for a row times out"
    SERIALIZATION_FAILURE = "an SQL step whose row has changed since its snapshot"
    CONNECTIONS_BUSY = "an SQL step that waits for a connection"
    PREPARE_LATE = "a PREPARE that runs after its connection was given up"
    PREPARED_EARLY = "a step that a web service has prepared"
    READER_RESUMED = "a flow that continues at a web service after giving up its connection"
    ENVELOPE_UNCLAIMED = "a late copy of a request to a web service"
    SESSION_EVICTED = "a session that is ended because nobody owns it"
    VOTE_LOST = "a commit whose vote a restored database has lost"
    COMMITS_MISSED = "a step that is turned away because its database has lost commits"
    VOTE_UNKNOWN = "a vote that an operator must settle"
    RECEIPT_ANSWERS = "a step that is answered from a receipt"

    COMMAND_EXPIRED = "a command for an expired transaction"
    COMMAND_FENCED = "a command of a replaced shard"
    RECORD_FENCED = "a record of a replaced shard"
    APPEND_DROPPED = "an append that arrives after its retry"
    TAKE_IN_PARTS = "a takeover in several parts"
    INQUIRY_COMMITS = "a commit that answers an inquiry"
    INQUIRY_UNKNOWN = "an inquiry about a vote that the log does not know"
    SNAPSHOT_IN_COMMIT = "a snapshot while a commit is being applied"

    ERASURE = "an erasure at a service"
    ERASURE_BLOCKED = "an erasure that must wait for a service"
    POSITION_EXPIRED = "a follower of the feed whose position has expired"
    EXPORT_IN_COMMIT = "an export while a commit is being applied"

    HANDOVER = "a handover with open transactions"
    HANDOVER_OBSTACLE = "a deploy check that finds an obstacle"
    HANDOVER_REFUSED = "a reload that is refused"
    HANDOVER_REPEATED = "a handover that must freeze the log again"
    KILLED_BEFORE_SWITCH = "a supervisor that is killed before the switch"
    KILLED_AFTER_SWITCH = "a supervisor that is killed after the switch"
    TRIAL_FAILS = "a migration that fails in its trial"
    MIGRATION_FAILS = "a migration that fails after the handover"
    MIGRATION_FIXED = "a deploy that fixes a failed migration"
    SERVED_RETRIED = "served work that is retried after a restore"
    SERVED_RESOLVED = "served work that is resolved after a restore"
    REQUEST_CONFIRMED = "a served step whose request an operator has had to compare"
    REDRIVEN_IN_DOUBT = "a redrive that a restore may have lost"
    KEY_RECOGNIZED = "a call that repeats its key from before a restore"
    REPEAT_PARKED = "a lost order that is submitted again, and parked because it is listed"
    REPEAT_REFUSED = "a lost order that is submitted again after the close, and refused"


def described(reached: Reached) -> str:
    lines = [
        f"{reached.situations[situation] or 'NEVER':>8}  {situation}" for situation in Situation
    ]
    lines += [
        f"{share:.0%} of {reached.work[name]:,} {name} happened while faults were active"
        for name, share in reached.shares().items()
    ]
    return "\n".join(lines)
