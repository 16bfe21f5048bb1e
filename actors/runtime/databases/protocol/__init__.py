"""Decides which jobs a service gives to its own database, without I/O or a clock."""
