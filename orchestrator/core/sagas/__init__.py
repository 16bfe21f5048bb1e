"""Drives the transactions of a declared `Saga`."""
