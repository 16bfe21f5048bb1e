"""How data is stored: a small port, and the engines behind it.

Start with `place.py` (where a deployment's stores are) and `tables.py` (what a store does).

- `engines.py`: makes the place that `--data` names.
- `data_directory.py`, `sqlite/`: a directory with SQLite databases.
- `postgres/`: a schema in a PostgreSQL database.
- `sql_tables.py`, `log_rows.py`: the queries that both have in common.
- `memory/`: journals in memory, for simulations.
- `contents.py`: all rows of a store, for a copy into another engine.
- `owner_lock.py`, `processes.py`: one owner for a file, and its end.
- `writer_thread.py`: where the code that writes runs.
"""
