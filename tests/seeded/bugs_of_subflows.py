"""Bugs by which a subflow's `do` commits twice, or is not undone."""

from typing import Final

from seeded.patching import Bug, Edit

SUBFLOWS: Final = (
    Bug(
        "subflow children expire before their parent",
        "a try runs again if its key expires before the service has stored its outcome",
        (
            Edit(
                "raytx.storage.memory.log_tables:LogContents._related",
                "if not parent.ended_ms:",
                "if False:",
            ),
        ),
        "subflows",
    ),
    Bug(
        "subflow receipts are named after an id",
        "a parent that is submitted again after a restore does not find its child's receipts",
        (
            Edit(
                "raytx.wire.receipt_names:ChildName.of",
                'parent.identity if parent.redrive_of else ""',
                "parent.identity",
            ),
        ),
        "subflows",
    ),
    Bug(
        "subflow begins after its rollback",
        "the log accepts a late try of `do`, which nobody undoes",
        (
            Edit(
                "raytx.orchestrator.transaction_log.append:is_awaited",
                "if parent.ended_ms or parent.flow is None:\n        return False",
                "return True",
            ),
        ),
        "subflows",
    ),
)
