"""The servers of `--databases`: their faults, and a check of their tables."""

import os
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from unittest.mock import patch

from chaos.modes.databases_app import SCHEMA
from raytx.checkers.list_append import SIDES, Operations
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.evidence import Evidence
from raytx.testing.postgres_server import PostgresServer
from raytx.values.codec import codec_of
from raytx.wire.records import Begun, Decided, Decision, Record

_END_SESSIONS = """SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"""
_APPENDED = "SELECT array_agg(key || ' ' || item) FROM lists, unnest(items) item"


class OwnDatabases:
    """Runs a server for each service until `stack` closes, and names them in the environment."""

    def __init__(self, stack: ExitStack, evidence: Evidence) -> None:
        self._servers: dict[str, PostgresServer] = {}
        for side in SIDES:
            server = stack.enter_context(PostgresServer(max_prepared_transactions="64"))
            stack.callback(evidence.rescue, server.directory, f"postgres-{side}")
            stack.callback(server.stop)
            stack.enter_context(patch.dict(os.environ, {f"RAYTX_{side.upper()}_URL": server.url}))
            server.sql(SCHEMA)
            self._servers[side] = server

    def inject(self, kind: FaultKind, service: str, down_ms: int) -> None:
        server = self._servers[service]
        if kind is FaultKind.CONNECTIONS:
            server.sql(_END_SESSIONS)
            return
        server.stop()
        time.sleep(down_ms / 1_000)
        server.start()

    def problems(self, records: Iterable[Record]) -> Iterator[str]:
        """Compare the servers with the log of a deployment that has stopped."""
        found: list[str] = []
        for side, server in self._servers.items():
            found += server.sql(_APPENDED) or []
            if count := server.sql("SELECT count(*) FROM pg_prepared_xacts"):
                yield f"{count} transactions stay prepared in the database of {side}"
        yield from compare_appends(records, found)


def compare_appends(records: Iterable[Record], found: Iterable[str]) -> Iterator[str]:
    """Check that `found` has "KEY VALUE" once for each committed append, and nothing else."""
    inputs = {}
    balance = Counter(found)
    for record in records:
        if isinstance(record, Begun):
            inputs[record.transaction] = record.input
        elif isinstance(record, Decided) and record.decision is Decision.COMMIT:
            operations = codec_of(Operations).decode(inputs[record.transaction]).operations
            balance.subtract(
                f"{operation.key} {operation.value}"
                for operation in operations
                if operation.value is not None
            )
    for wrong, what in (
        (-balance, "committed appends are missing"),
        (+balance, "appends have no commit"),
    ):
        if wrong:
            yield f"{wrong.total()} {what} in the databases, such as {min(wrong)}"
