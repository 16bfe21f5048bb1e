"""Runs a service's `state_migrations` on its state and on its holds."""
