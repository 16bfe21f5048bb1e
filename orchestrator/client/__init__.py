"""The client API: `connect` returns a `Client`, whose `submit` returns a `Handle`."""

from raytx.orchestrator.client.client import Client, connect

__all__ = ["Client", "connect"]
