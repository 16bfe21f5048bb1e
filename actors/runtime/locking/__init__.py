"""The locks of a serializable service. Start with `locks` for the terms, and `runner` for a batch."""
