"""Stored records and JSON name a transaction's flow `saga`. Programs read it as `flow`."""

from operator import attrgetter
from typing import Any, Final

BOTH_NAMES: Final = "give the flow once, as `flow` or as `saga`"
FLOW: Final[Any] = property(attrgetter("saga"))
