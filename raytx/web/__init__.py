"""What the console and the HTTP API share: the check of host names, and safe HTML pages."""
