"""Durable storage: a small interface (the port), and the engines that implement it.

Start with `place.py` (the location of a deployment's stores) and `tables.py` (the operations of a
store). There are three engines: `sqlite/` (which also uses `data_directory.py`), `postgres/`, and
`memory/` (for simulations). `sql_tables.py` and `log_rows.py` hold the queries that both SQL
engines share.
"""
