"""The shard actor, which feeds events to the core and carries out its effects."""
