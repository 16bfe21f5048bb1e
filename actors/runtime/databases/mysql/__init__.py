"""A `DatabaseService` on MySQL, whose votes are XA transactions."""
