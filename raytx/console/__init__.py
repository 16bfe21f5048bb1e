"""The web console, which shows a deployment's transactions and lets operators act on them."""
