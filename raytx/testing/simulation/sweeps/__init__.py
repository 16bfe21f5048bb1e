"""Runs in which a script chooses every fault; begin with `scripted_cluster`."""
