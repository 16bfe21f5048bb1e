"""Turns the app's commits and rollbacks into savepoints."""
