"""The runner of a `SqlService`."""
