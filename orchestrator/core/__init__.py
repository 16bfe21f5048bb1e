"""The protocol of a shard as plain code: no clock, no I/O, no randomness.

`docs/explanation/protocol.md` explains the protocol. To read the code, begin with

- `coordinator`: every event of a shard and what follows from it, as `effects`;
- `transaction`: the states of a transaction and of its steps;
- `two_phase_commit`: what a transaction does next;
- `messages` and `records`: what is sent to services and clients, and what the log stores.

Locks are in `executions`. A flow is defined in `flow` and `tx`, and `flow_run` drives its function.
`flow_stages`, `flow_progress`, `sleepers` and `signals` connect it to the same protocol.

The other files can be read when they are needed: `saga` (definitions), `admission` (refusals before
a transaction begins), `recovery` (after a restart), `inquiries`, `waiting`, `operator_actions`,
`delivery` with `flow_control`, `retry` and `circuit_breaker` (slow and failing services), `fencing`
(several processes that claim one partition), `ids`, `counters`, `trace_context` and `settings`.
"""
