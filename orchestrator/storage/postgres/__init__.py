"""The PostgreSQL engine: the log and all services in one schema of one database.

- `url.py`, `place.py`: what `--data` names, and how its stores are created and found.
- `schema.py`: the tables.
- `tables.py`: an owner's turns, each one call that claims a number; `turn_function.py` is that
  call, `log_tables.py` and `service_tables.py` say what it writes.
- `app_tables.py`, `app_transaction.py`: turns in which a `SqlService` writes its own tables.
- `histories.py`: what happens after a failover or a restore.
- `days.py`: partitions, and how they expire.
- `lease.py`: which supervisor runs the deployment, and its record.
- `loading.py`: fills a schema for `raytx copy`; `server_facts.py`: what `raytx doctor` asks.
- `connection.py`, `snapshot.py`: queries, and the readers.
"""
