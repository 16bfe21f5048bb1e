"""How inputs, requests, results and state are stored, and how secrets in them stay secret."""
