"""Decides which jobs a service gives to its own database, without I/O or a clock.

Theory of operation
-------------------

The service's actor passes each message of a shard to `DatabaseCore.handle`, and then takes the
effects: replies to send, and `jobs` to run on *lanes*, which are database connections. Each job
comes with a function, which the actor calls with the job's result.

All `transact_` steps of one *execution* of a flow share one open database transaction, which the
core tracks as an *entry* (`entries.SqlEntry`). It passes through these phases:

| Phase | Function in `core.DatabaseCore` | Job | SQL |
|---|---|---|---|
| The first step arrives. | `_accept`, `enqueue` | | |
| The entry gets a lane. | `begin` | `Begin` | BEGIN |
| Each step runs, and votes. | `advance`, `answer` | `Run` | the handler, in a savepoint |
| The flow's function has returned. | `_seal` | `Seal` | INSERT a receipt |
| The shard sends the decision. | `_finish` | `Finish` | see below |

What follows the receipt depends on who decides the flow:

- With `commits_last`, the seal carries the decision and runs COMMIT (`LastCommits.commit`). If that
  fails, or a new shard asks after a crash, `LastCommits.ask` makes the outcome final.
- Otherwise the seal runs PREPARE TRANSACTION, and the log decides. `_finish` then runs COMMIT
  PREPARED or ROLLBACK PREPARED.

An abort before the seal is a plain ROLLBACK. If the open transaction is lost, for example because
the service restarts, `_accept` answers the next step with DOUBTED, and the flow runs again.

The other modules are off that path:

- `lost_runs`, `lost_receipts`, `lost_rows`: the log or the database has lost commits.
- `lane_allocator`, `lane_queue`, `room`, `crowds`: there are fewer lanes than entries.
- `rerun_lines`, `likely_losers`: a transaction has lost a serialization conflict, or would.
- `predicate_locks`: a slow flow has made the server run out of memory for the others.
- `sweeper`: a transaction waits for a row, or has heard nothing from its shard.
- `direct_calls`, `barriers`, `query_calls`: direct steps and query steps, which have no seal.

`docs/contributing/terms.md` defines the terms.
"""
