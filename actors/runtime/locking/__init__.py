"""The locks of a serializable service. `locks` has the terms, and `runner` runs a round."""
