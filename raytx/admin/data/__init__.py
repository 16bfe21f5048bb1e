"""Backups, exports and erasures, and the reconciliation after a restore."""
