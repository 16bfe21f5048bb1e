"""A service's side of the commit protocol, which runs messages in rounds."""
