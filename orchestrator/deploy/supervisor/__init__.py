"""The supervisor process and its Ray workers: the only part of `deploy` that imports Ray."""
