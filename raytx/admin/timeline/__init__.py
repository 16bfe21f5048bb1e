"""What has happened to one transaction, and why; begin with `history`."""
