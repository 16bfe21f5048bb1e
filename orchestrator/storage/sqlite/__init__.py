"""The SQLite engine: one database file for the log, and one for each service.

`tables.py` and `readers.py` implement the port over the tables of `schema.py`.
`database.py` creates, opens, writes and reads a file. The other modules are parts of it:

- `checkpoint.py`: when the write-ahead log is copied into the database.
- `high_water_mark.py`: how an older copy is recognised.
- `migrations.py`: how a database of an older program is brought up to date.
- `disk_failure.py`: what happens when the disk is full or fails.
- `file_system.py`: where SQLite is not safe.
- `disk.py`: all access to files, which tests replace by a simulated disk.
- `snapshots.py`: several databases at one moment, for a backup.
"""
