"""Checks a load run's history against the log, the ledgers and the state."""
