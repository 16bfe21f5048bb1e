"""Lets a handler's tasks and threads share one connection."""
