"""The transaction log: which transactions exist, what was decided, and who owns which partition.

An append passes `actor.py`, `group_commit.py`, `store.py` and `append.py`; the package `storage`
has the tables. `reader.py` reads the log, with or without a running deployment: `queries.py` finds
transactions, `verify.py` checks all records. `names.py` and `typed_times.py` parse what users type.
"""
