"""Finds, checks and calls the handlers that an app defines."""
