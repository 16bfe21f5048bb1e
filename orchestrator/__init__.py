"""The orchestrator: the shards that run two-phase commit, and the log that stores their decisions.

Two classes run as Ray actors:

- `shard.actor.Shard` coordinates the transactions of its partitions. It carries out the effects of
  `core`, which is the protocol without I/O.
- `transaction_log.actor.TransactionLog` makes the shards' records durable.

The services are in `actors`. They share no code with this package, except the base in `raytx`.
"""
