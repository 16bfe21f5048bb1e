"""The databases of `DatabaseService`s, their faults, and the checks on their contents."""
