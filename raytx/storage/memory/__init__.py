"""The engine for simulations: a store is an in-memory journal of write transactions."""
