"""Whole simulated deployments, with their clock and limits; begin with `cluster`."""
