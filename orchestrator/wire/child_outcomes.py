"""When a batch's child counts as ended, and how."""

from raytx.orchestrator.wire.log_messages import SpentKey
from raytx.orchestrator.wire.records import StoredTransaction


def outcome_of_child(found: StoredTransaction | SpentKey) -> str | None:
    """Return the code of an abort, "" for a commit, or None until the decision is applied."""
    if isinstance(found, SpentKey):
        return found.code
    # A deferred transaction has only after-commit steps left, which wait for an outage to end.
    if found.decided is None or not (found.ended_ms or found.deferral):
        return None
    return found.decided.code
