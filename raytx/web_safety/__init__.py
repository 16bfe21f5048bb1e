"""Code shared by the console and the HTTP API: tokens, limits, host checks and safe pages."""
