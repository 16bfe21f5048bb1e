"""Queries and snapshots, which read a service's state without a transaction."""
