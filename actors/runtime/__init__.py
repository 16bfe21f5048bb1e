"""The actor that runs a service: its rounds, ledger, state, queries and external calls."""
