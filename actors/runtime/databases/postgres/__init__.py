"""A `DatabaseService` on PostgreSQL, whose votes are prepared transactions."""
