"""The engine of a shard as plain code: no clock, no I/O, no randomness.

`docs/explanation/protocol.md` explains the protocol. Start reading the code with these modules:

- `coordinator` handles every event of a shard and returns the resulting `effects`.
- `states` has the state machines, and `transaction` an open transaction with its steps.
- `two_phase_commit`, `prepares`, `decisions` and `finishing` choose a transaction's next action.

Locking steps are in `executions`, and `flows` connects flows to the same protocol.

The other files can be read when they are needed: `admission` (refusals before a transaction
begins), `recovery` (after a restart), `inquiries`, `not_yet`, `rollback_order`, `operator_actions`,
`delivery` with `attempts`, `service_limits` and `circuit_breaker` (slow and failing services),
`fencing` (two processes that claim one partition), `open_transactions`, `timers` and `counters`.
"""
