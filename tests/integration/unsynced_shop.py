"""The serializable shop, on databases that never sync. A chaos run must find that out."""

from raytx.actors.shop.serializable import app
from raytx.storage.sqlite import checkpoint, database

database._PRAGMAS += ("PRAGMA synchronous = OFF",)
checkpoint.WriteAheadLog.sync = lambda _: None

__all__ = ["app"]
