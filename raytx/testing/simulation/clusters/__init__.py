"""Whole simulated deployments, with their events and network; begin with `cluster`."""
