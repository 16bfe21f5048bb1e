"""The client API: `connect` returns a `Client`, whose `submit` returns a `Handle`."""

import copyreg

from raytx.orchestrator.client.client import Client
from raytx.orchestrator.client.connecting import connect
from raytx.orchestrator.client.copies import ClientCopy

__all__ = ["Client", "connect"]

copyreg.pickle(Client, lambda client: (ClientCopy, (client.deployment.place.data,)))
