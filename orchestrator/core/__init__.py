"""The engine of a shard as plain code: no clock, no I/O, no randomness.

`docs/contributing/protocol.md` explains the protocol. `coordinator` handles every event of a shard
and returns the resulting `effects`. Its parts are in these folders:

- `state` has the open transactions and their transition tables.
- `commit` is the commit protocol, which all transactions share.
- `sagas` and `flows` choose a transaction's steps.
- `locks` runs locking steps, and queues those that meet a hold.
- `policy` has the rules by which a transaction waits, runs again, is parked or aborts.
- `load` protects the shard and the services from overload.
- `recovery` handles restarts, lost commits and the actions of operators.
"""
