"""How the children of a `Subflow` step are named. Stored data relies on these names."""

from typing import Final

from raytx.orchestrator.wire.messages import SubflowCall

# The name of a `Subflow` as a client of the shards begins with this text.
SUBFLOW_PREFIX: Final = "subflow-"
# The log gives each child this label, whose value is the parent's id.
PARENT_LABEL: Final = "raytx.parent"


def child_key(call: SubflowCall) -> str:
    return f"{call.transaction}-{call.step}/{call.role}.{call.number}"
