"""Calls to external providers, with their rate limits and circuit breaker."""
