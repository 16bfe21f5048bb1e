"""The runtime of a `DatabaseService`, whose votes are its database's prepared transactions."""
