"""A service's side of the commit protocol: batches of messages, the ledger, and inquiries."""
