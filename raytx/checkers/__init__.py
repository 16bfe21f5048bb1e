"""Checks of isolation over plain histories, for the simulator and the load generator."""
