"""The engine of a shard as plain code: no clock, no I/O, no randomness.

Theory of operation
-------------------

A *flow* is an app's async function, whose calls to services are its *steps*. An *order* is one run
of a flow that a caller has asked for, and a `Transaction` is its state. A *shard* coordinates
orders, and stores what must survive a crash in the *log*.

The shard's actor passes every event to a method of `coordinator.Coordinator`: `submit` for a
caller's order, `receive` for a service's reply, `appended` for the log's reply, and `tick` for a
timer. Each returns `Effects`: records to append, commands to send, and outcomes to report. So the
core never waits. It asks for something, and another function continues when the reply comes.

Take a flow that authorizes a card, and then makes two writes in a database with `commits_last`.
Such a database is the flow's *decider*: its own COMMIT decides whether the order has happened.

1. **Begin.** `Coordinator.submit` queues a Begun record for the log. `TwoPhaseCommit.start_early`
   has `FlowDriver.proceed` run the flow's function up to its first step. The order is *early* until
   the log has stored Begun, and sends nothing to a provider or database meanwhile.
2. **Authorize.** A call to a provider must be undone if the order aborts, so
   `FlowDriver._log_stage` first records the step in the log, in one write with Begun.
   `FlowDriver.on_staged` then sends its prepare. `TwoPhaseCommit.on_reply` passes the vote to
   `Votes.on_reply`, and `FlowDriver._on_answer` resumes the function with the result.
3. **Write.** The writes run in a database transaction that stays open. They have no effect yet, so
   `FlowDriver._send` sends each without a record. Their votes come back through
   `LockingVotes.on_reply` to `FlowDriver._on_answer`.
4. **Propose.** The function returns, and `FlowDriver._commit` calls `Decisions.decide`. While this
   proposal stands, no deadline or cancel can abort the order. Only the decider can turn it down.
5. **Decide.** `FlowDriver.delegate` sends the decision to the database, in a last step called the
   *seal*. The database stores it in a row, the *receipt*, and runs COMMIT. That commits the order.
   `Delegation._on_committed` then appends a copy of the decision to the log. Without such a
   database, `Decisions._store` appends the decision at once, and the log decides.
6. **Finish.** Once the log has the decision, `Decisions.on_decided` calls `Finishing.finish`, which
   sends the commit that captures the money. `Finishing.report_outcome` answers the caller, and
   `Finishing.end_if_done` appends an Ended record when every step is acknowledged.

**Further databases.** Between phases 3 and 4, `FlowRun` adds a seal without a decision for each
database but the decider. Such a seal runs PREPARE TRANSACTION, which phase 6 then commits.

**Abort.** A refused step raises `StepError` in the function. If the function does not catch it,
`FlowDriver._fail` leads to `Decisions.propose_abort`. The log decides every abort. Phase 6 then
sends rollbacks instead, which void the authorization and roll the open transaction back. If the
flow had made several calls, `rollback_order` would undo the latest first.

**Crash.** A new shard gets the open transactions from the log, in `Coordinator.take_partitions`.
If the log has a decision, `Recovery` repeats phase 6. If it has none, `InDoubt` first asks the
database whether phase 5 has happened:

- After the COMMIT, the database has the receipt. Its decision is copied, and phase 6 follows.
- Before the COMMIT, the database stores a *tombstone*, which keeps a late seal from committing.
  The flow runs again: the logged authorization gets the same vote, and the writes are repeated.
  If the deadline has passed, the flow aborts instead.

**Rules and verdicts.** The code of these phases never chooses between retrying, rerunning, parking
and aborting. It copies the *facts* out of the transaction, asks a pure function in `policy`, and
passes the returned *verdict* to `CoreCall.enforce`. These verdicts are the common ones:

| Verdict | Carried out by | Effect |
|---|---|---|
| `Retry` | `Delivery.retry_at` | The step's message is sent again later. |
| `FailStep` | `Prepares.fail_step` | `FlowDriver.on_failure` gives the function the error. |
| `Rerun` | `Executions.rerun` | The writes are rolled back, and run again as a new *execution*. |
| `AbortOrder` | `Decisions.propose_abort` | The shard proposes ABORT. |
| `ParkOrder` | `Parking.park_order` | The order stops, usually until an operator retries it. |

**State.** A `Transaction` (`txn`) has a `StepProgress` (`progress`) for each step. `txn.deciding`
is the proposed decision, and `txn.decided` the one that the log has stored. `txn.driver` chooses
the steps: it is `FlowDriver` for a flow, and `SagaDriver` for a declared `Saga`.
`txn.audience` has the callers that wait for the outcome.

**What to skip at first.** This order uses none of the following features. Where its path meets
them, it makes a named call that returns at once, or takes the ordinary branch.

| Feature | State | Code |
|---|---|---|
| Locks kept during a wait (*holds*) | `txn.holds` | `flows/holds`, `locks/held_keys` |
| Use of uncommitted writes (*chains*) | `txn.execution` | `flows/final_votes`, `locks/chains` |
| Parking, and operators' retries | `txn.trouble` | `commit/parking`, `recovery/operator_actions` |
| Subflows | `txn.subflows` | `flows/subflow_steps`, `flows/children` |
| A restore or failover of the log | `txn.lost_run` | `recovery/lost_commits`, `lost_flows` |
| Calls that cannot be undone (*pivots*) | `txn.pivots` | `policy/pivots`, `recovery/lost_flows` |
| Failed steps that a flow catches | `txn.flow` | `flows/abandoned_steps`, `unanswered_steps` |
| Direct steps, after-commit steps | `txn.steps` | `commit/direct_order`, `commit/finishing` |

`docs/contributing/protocol.md` explains why the protocol is safe, `terms.md` beside it defines the
terms, and `architecture.md` says in which order to read the files.
"""
