"""The engine of raytx: the commit protocol, and its log, shards and storage."""
