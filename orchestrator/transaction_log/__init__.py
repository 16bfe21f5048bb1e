"""The transaction log: which transactions exist, their decisions, and the partitions' owners.

An append passes through `actor.py`, `group_commit.py`, `store.py` and `append.py`. The tables are
in the package `storage`. `reader.py` reads the log, with or without a running deployment, using
`queries.py` and `verify.py`. `names.py` parses the names that users type.
"""
