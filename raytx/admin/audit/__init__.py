"""Checks every transaction against the log and all ledgers; begin with `auditor`."""
