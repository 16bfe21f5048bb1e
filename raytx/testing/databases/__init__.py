"""Scratch databases with an app's tables, on PostgreSQL and MySQL."""
