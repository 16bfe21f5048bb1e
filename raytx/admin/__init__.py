"""What operators do with a deployment: check its health, audit, back up, export and erase."""
