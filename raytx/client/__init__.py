"""The client API: `connect` returns a `Client`, whose `submit` returns a `Handle`."""

import copyreg

from raytx.client.client import Client
from raytx.client.connecting import connect
from raytx.client.copies import reduce_client

__all__ = ["Client", "connect"]

copyreg.pickle(Client, reduce_client)
