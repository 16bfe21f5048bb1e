"""How the log and the messages name a batch and its steps. Stored data relies on this.

A batch is one transaction of a built-in flow, which `Tx.start_all` starts. Its steps are queries
that its own shard answers; see `application/batch_flow.py` and `shard/batch_steps.py`.
"""

from typing import Final

from raytx.wire.step_names import QUERY_PREFIX

BATCH_FLOW: Final = "raytx_batch"
# The service of a batch's steps, and the step in the origin of its children.
BATCH_SERVICE: Final = "(batch)"
# Finds the keys that were used before the batch began.
CHECK: Final = f"{QUERY_PREFIX}check"
# Starts children. It leaves out those that the deployed code does not accept.
START: Final = f"{QUERY_PREFIX}start"
# Starts the children that were left out, and fails as long as one of them is refused.
START_REST: Final = f"{QUERY_PREFIX}start_rest"
# Finds the children that have ended.
COUNT: Final = f"{QUERY_PREFIX}count"
# What these steps report for a child, if not the code of its abort.
COMMITTED: Final = ""
LEFT_OUT: Final = "\0"


def batch_key(key: str) -> str:
    """Return the key of a batch's own transaction, given the key that `Tx.start_all` got."""
    return f"{key}/batch"


def given_key(own_key: str) -> str:
    """The inverse of `batch_key`."""
    return own_key.removesuffix(batch_key(""))
