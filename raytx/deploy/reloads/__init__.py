"""Replaces the code of a running deployment; begin with `reload`."""
