"""Breaks a real deployment under load, heals it, and checks the result."""
