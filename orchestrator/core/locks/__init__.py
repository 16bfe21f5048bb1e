"""Locking steps: their executions and votes, chains of votes, and waits for holds."""
