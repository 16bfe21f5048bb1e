"""The store that keeps a service's state, ledger and locks."""
