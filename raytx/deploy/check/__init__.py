"""Checks new code against the stored data before a deploy; begin with `deploy_check`."""
