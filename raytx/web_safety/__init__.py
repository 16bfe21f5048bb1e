"""Code shared by the console and the HTTP API: host name checks and safe HTML pages."""
