"""The production actors in simulated processes; begin with `process`."""
