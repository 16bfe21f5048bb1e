"""The PostgreSQL engine: the log and all services in one schema of one database.

Start with `schema.py` (the tables) and `tables.py` (how an owner writes them). `histories.py`
handles failovers, `days.py` retention, and `migrations.py` upgrades.
"""
