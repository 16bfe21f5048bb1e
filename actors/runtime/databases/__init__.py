"""The runtime of a `DatabaseService`, whose votes are prepared transactions of PostgreSQL."""
