"""The engine of a shard as plain code: no clock, no I/O, no randomness.

`docs/contributing/protocol.md` explains the protocol. Start reading the code with these modules:

- `coordinator` handles every event of a shard and returns the resulting `effects`.
- `states` has the state machines, `transaction` an open transaction, and `step_progress` a step.
- `two_phase_commit` names the parts of the protocol, in the order in which a vote passes them.
- `driver` is the interface of `sagas` and `flows`, which choose a transaction's steps.

Locking steps are in `execution` (their state), `locking_steps`, `chains` and `locking_votes`.

The other files can be read when they are needed: `admission` and `capacity` (refusals before a
transaction begins), `recovery` and `quarantine` (after a restart), `parking`, `inquiries`,
`not_yet`, `requests`, `operator_actions`, `delivery` with `attempts`, `service_limits`,
`circuit_breaker` and `failing_steps` (slow and failing services), `fencing` (two processes that
claim one partition), `open_transactions`, `timers` and `counters`.
"""
