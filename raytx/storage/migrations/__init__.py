"""Everything that knows the number or the tables of an older data format.

A start converts older data to the one current format. Until then, readers treat the tables that it
lacks as empty, so that clients, standbys and the deploy check work with the previous release.

- `formats.py` numbers the formats.
- `sqlite_steps.py` and `postgres_steps.py` list the migrations, which each engine's
  `migrations.py` applies.
- `upgrade_times.py` notes from when the log can rely on what older releases did not record.
"""
