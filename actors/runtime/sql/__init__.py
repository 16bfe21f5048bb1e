"""The runner of a `SqlService`, and the SQL adapters that a `DatabaseService` uses too."""
