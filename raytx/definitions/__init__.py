"""The definitions that users write: sagas, flows with their `Tx`, and deployment settings."""
