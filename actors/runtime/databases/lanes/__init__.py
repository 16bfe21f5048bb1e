"""Runs the protocol's jobs in threads and workers, on the connections of any dialect."""
