"""Adapts and watches handlers that use a database, in the ways that all dialects share."""
