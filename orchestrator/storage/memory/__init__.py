"""The engine of simulations: a store is a journal of turns in memory.

- `journal.py`: what is durable, and where a commit can fail.
- `tables.py`: owners and turns.
- `log_tables.py`, `service_tables.py`: what the turns add up to.
"""
