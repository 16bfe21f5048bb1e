"""The engine of a shard as plain code: no clock, no I/O, no randomness.

`docs/explanation/protocol.md` explains the protocol. To read the code, begin with

- `coordinator`: every event of a shard and what follows from it, as `effects`;
- `states` and `transaction`: the state machines, and an open transaction with its steps;
- `two_phase_commit`, with `prepares`, `decisions` and `finishing`: what a transaction does next.

Locking steps are in `executions`, and `flows` connects flows to the same protocol.

The other files can be read when they are needed: `admission` (refusals before a transaction
begins), `recovery` (after a restart), `inquiries`, `not_yet`, `rollback_order`, `operator_actions`,
`delivery` with `attempts`, `service_limits` and `circuit_breaker` (slow and failing services),
`fencing` (two processes that claim one partition), `open_transactions`, `timers` and `counters`.
"""
