"""The actor that runs a service: its batches, ledger, state, queries and external calls."""
