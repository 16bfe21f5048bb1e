"""An app whose examples are SQL statements, for the tests of `raytx test` itself."""

import sys
from types import ModuleType

from psycopg import Connection
from pydantic import BaseModel

from raytx import App, Call, DatabaseService, Flow, Refused, Service, Tx
from raytx.storage.postgres.url import find_url
from raytx.testing import provider_books, run_all
from raytx.testing.contract import check, flows
from raytx.testing.run_all import CheckPlan
from raytx.testing.run_report import last_line, to_json


class Errand(BaseModel):
    """Each step is an operation, such as "depot.run", and its statement."""

    steps: list[tuple[str, str]]


def value_of(db, statement):
    """Return the last statement's first value, or refuse if that is "NO"."""
    cursor = db.execute(statement)
    while cursor.nextset():
        pass
    row = cursor.fetchone() if cursor.description else None
    value = str(row[0]) if row else ""
    return Refused("NO") if value == "NO" else value


class Depot(DatabaseService):
    name = "depot"
    transaction_isolation = "READ COMMITTED"
    commits_last = True

    def transact_run(self, db: Connection, statement: str) -> str | Refused:
        return value_of(db, statement)

    def prepare_apply(self, db: Connection, statements: str) -> str | Refused:
        """The undo follows the step's statement, after a bar."""
        return value_of(db, statements.partition("|")[0])

    def rollback_apply(self, db: Connection, statements: str, result: str) -> None:
        db.execute(statements.partition("|")[2] or "SELECT")

    def query_look(self, db: Connection, statement: str) -> str | Refused:
        return value_of(db, statement)


class Courier(Service):
    name = "courier"
    call_ms_max = 1_000

    async def prepare_book(self, call: Call, text: str) -> None:
        provider_books().hold(call.reference, call.idempotency_key)

    async def commit_book(self, call: Call, text: str, result: None) -> None:
        provider_books().capture(call.reference, call.idempotency_key)

    async def rollback_book(self, call: Call, text: str, result: None) -> None:
        provider_books().release(call.reference, call.idempotency_key)


def errands_app(*, depot=Depot, allow=(), invariants=(), **examples):
    """Each keyword names a flow, and gives its steps, or a function from a number to them."""
    services = {"depot": depot(), "courier": Courier()}
    handlers = {
        "run": services["depot"].transact_run,
        "apply": services["depot"].prepare_apply,
        "look": services["depot"].query_look,
        "book": services["courier"].prepare_book,
    }

    async def run(tx: Tx, errand: Errand) -> list[str | None]:
        return [
            await tx.step(handlers[name], text.replace("$now", tx.now.isoformat()))
            for name, text in errand.steps
        ]

    def flow(name, steps):
        def example(number):
            return Errand(steps=steps(number) if callable(steps) else steps)

        return Flow.define(name=name, services=[*services.values()], example=example)(run)

    defined = [flow(name, steps) for name, steps in examples.items()]
    return App(flows=defined, invariants=invariants, allow=allow)


def report_of(app, schema, url, monkeypatch, **options):
    """Return the JSON of `raytx test --strict` with the last line, after only a few examples."""
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    monkeypatch.setitem(check.check_app.__kwdefaults__, "examples", 3)
    monkeypatch.setitem(check.check_app.__kwdefaults__, "cases", 0)
    monkeypatch.setattr("tempfile.tempdir", str(schema.parent))
    monkeypatch.setitem(sys.modules, "errands", module := ModuleType("errands"))
    module.app = app  # type: ignore[attr-defined]
    options = {"parts": ("contract",), "strict": True, **options}
    plan = CheckPlan("errands:app", postgres=find_url(url), schema=schema, **options)
    results = run_all.run_all(plan)
    told = to_json(plan, results)
    notes = [*told["notes"], *(note for one in told["contracts"] for note in one["notes"])]
    return told | {"last_line": last_line(plan, results), "all_notes": "\n".join(notes)}
