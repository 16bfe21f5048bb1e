"""Hides the differences between PostgreSQL's drivers."""
