"""The background jobs that ask shards about a service's open steps."""
