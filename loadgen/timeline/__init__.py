"""The faults of a load test: when they are due, their injection, and the recovery from each."""
