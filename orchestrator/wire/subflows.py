"""How the children of a `Subflow` step are named. Stored data relies on these names."""

import re
from typing import Final

from raytx.orchestrator.wire.messages import SubflowCall

# The name of a `Subflow` as a client of the shards begins with this text.
SUBFLOW_PREFIX: Final = "subflow-"
# The log gives each child this label, whose value is the parent's id. No app's label has a colon.
PARENT_LABEL: Final = "raytx:parent"
_CHILD_KEY: Final = re.compile(r"[0-9a-f]{32}-.+/(un)?do\.\d+")


def child_key(call: SubflowCall) -> str:
    return f"{call.transaction}-{call.step}/{call.role}.{call.number}"


def check_free_key(key: str) -> str | None:
    """Refuse a caller's key that a parent could take for a try of its own."""
    if _CHILD_KEY.fullmatch(key):
        return "key: this form is reserved for the children of subflows"
    return None
