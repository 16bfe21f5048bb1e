"""`raytx test` shares its runs on a private server between processes, with the same report."""

import json

import psutil
import pytest

from forked_commands import run_command

pytestmark = pytest.mark.usefixtures("postgres_installed")
SCHEMA = "CREATE TABLE boats (free int, lent int); INSERT INTO boats VALUES (40, 0)"
APP = """
import os
from psycopg import Connection
from pydantic import BaseModel
from raytx import App, DatabaseService, Flow, Refused, Tx

class Hire(BaseModel):
    boats: int

class Harbour(DatabaseService):
    name = "harbour"
    transaction_isolation = "READ COMMITTED"

    def transact_lend(self, db: Connection, boats: int) -> Refused | None:
        (free,) = db.execute("SELECT free FROM boats FOR UPDATE").fetchone()
        if free < boats:
            return Refused("NO_BOAT")
        db.execute("UPDATE boats SET free = %s, lent = lent + %s", [free - boats, boats])

    def transact_take_back(self, db: Connection, boats: int) -> None:
        db.execute("UPDATE boats SET free = free + %s, lent = lent - %s", [boats, boats])

harbour = Harbour()

@Flow.define(services=[harbour], example=lambda n: Hire(boats=1 + n % 2))
async def lend(tx: Tx, hire: Hire) -> None:
    await tx.step(harbour.transact_lend, hire.boats)

@Flow.define(services=[harbour], example=lambda n: Hire(boats=1 + n % 2))
async def take_back(tx: Tx, hire: Hire) -> None:
    await tx.step(harbour.transact_take_back, hire.boats)

def no_boat_is_lost(ended) -> None:
    open(f"{os.getpid()}.pid", "w").close()
    assert ended.database("harbour").execute("SELECT free + lent FROM boats").fetchone() == (40,)

app = App(flows=[lend, take_back], invariants=[no_boat_is_lost])
"""
# Each has the old code, the new code, and words of the report.
MISTAKES = {
    "none": ("", "", '"violations": []'),
    "a wrong amount in the last flow": ("lent - %s", "lent - least(%s, 1)", "take_back:"),
    "a missing lock": (" FOR UPDATE", "", "unlocked_read"),
}


def report_of(folder, workers):
    """Return the report without its times, and the processes that have checked the invariant."""
    options = "--only", "contract,sweep", "--strict", "--json", "--workers", str(workers)
    ran = run_command("test", *options, "--now", "2027-03-01", cwd=folder)
    assert ran.stdout, ran.stderr
    report = json.loads(ran.stdout)
    del report["elapsed_s"]
    pids = {int(file.stem) for file in folder.glob("*.pid")}
    for pid in pids:
        (folder / f"{pid}.pid").unlink()
    return report | {"exit": ran.returncode}, pids


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_report_does_not_depend_on_the_number_of_workers(tmp_path, mistake):
    old, new, words = MISTAKES[mistake]
    settings = '[tool.raytx]\napp = "boats:app"\nschema = "boats.sql"\n'
    (tmp_path / "pyproject.toml").write_text(settings)
    (tmp_path / "boats.sql").write_text(SCHEMA)
    (tmp_path / "boats.py").write_text(APP.replace(old, new))
    alone, own = report_of(tmp_path, workers=1)
    shared, pids = report_of(tmp_path, workers=2)
    assert shared == alone
    assert words in json.dumps(alone)
    assert alone["exit"] == (mistake != "none")
    assert len(own) == 1
    assert not any(map(psutil.pid_exists, pids))
