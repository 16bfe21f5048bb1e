"""Protects a shard and its services from overload: admission, bulkheads, breakers and deferrals."""
