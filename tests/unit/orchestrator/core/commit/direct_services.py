"""Two databases with direct steps, for the benches of flows."""

from psycopg import Connection

from raytx import DatabaseService
from unit.orchestrator.core.flows.flow_bench import Number


class North(DatabaseService):
    """A "full" step has both handlers, an "undone" one only an undo, and a "kept" one no undo."""

    name = "north"
    transaction_isolation = "SERIALIZABLE"

    def prepare_full(self, db: Connection, request: Number) -> Number: ...
    def commit_full(self, db: Connection, request: Number, result: Number) -> None: ...
    def transact_pay(self, db: Connection, request: Number) -> Number: ...

    rollback_full = rollback_undone = commit_kept = commit_full
    prepare_undone = prepare_kept = prepare_full
    rollback_kept = None


class South(North):
    name = "south"


def direct(tx, name, operation="full", service="north"):
    return tx.step(f"{service}.{operation}", Number(), name=name)
