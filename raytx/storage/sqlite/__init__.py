"""The SQLite engine: one database file for the log, and one for each service.

`tables.py` and `readers.py` implement the port over the tables of `schema.py`. `database.py`
creates, opens and writes a file; the other modules are its parts.
"""
