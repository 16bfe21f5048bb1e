"""The app of `--databases`: list appends in two PostgreSQL databases."""

from dataclasses import replace
from typing import Any, Final

from raytx.actors.database_service import DatabaseService
from raytx.actors.service import Refused
from raytx.application.app import App
from raytx.checkers import list_append
from raytx.checkers.list_append import Operations, Reads
from raytx.definitions.flow import Flow

SCHEMA: Final = "CREATE TABLE lists (key text PRIMARY KEY, items bigint[] NOT NULL)"
# A read appends nothing. It still locks its row, which makes the flows serializable.
_APPEND: Final = """
INSERT INTO lists VALUES (%s, %s)
ON CONFLICT (key) DO UPDATE SET items = lists.items || excluded.items RETURNING items"""


class SqlLists(DatabaseService):
    transaction_isolation = "SERIALIZABLE"

    def __init__(self, name: str, workers: int = 1) -> None:
        self.name = name
        self.workers = workers
        super().__init__()

    def transact_run(self, db: Any, request: Operations) -> Reads | Refused:
        lists = []
        for operation in request.operations:
            added = [] if operation.value is None else [operation.value]
            (items,) = db.execute(_APPEND, [operation.key, added]).fetchone()
            if operation.if_even and (len(items) - len(added)) % 2:
                return Refused("ODD_LENGTH")
            if not added:
                lists.append(items)
        return Reads(lists=lists)


def _app(workers: int) -> App:
    services = [SqlLists(side, workers) for side in list_append.SIDES]
    flow = list_append.app.flow_named(list_append.FLOW)
    assert isinstance(flow, Flow)
    return App(services=services, flows=[replace(flow, services=services)])


app = _app(workers=1)
app_with_workers = _app(workers=2)
