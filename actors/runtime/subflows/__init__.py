"""Runs the children of a `Subflow` step, as a client of the shards."""
