"""Imports and runs the app's code: its errors, its log lines and the limits on its CPU time."""
