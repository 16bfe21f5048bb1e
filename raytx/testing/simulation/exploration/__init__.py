"""Runs schedules, and steers them towards rare situations; begin with `schedule`."""
