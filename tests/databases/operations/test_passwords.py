"""The password in a database's URL reaches no output and no file of a deployment."""

import sys

import pytest

from databases.banks import new_database, sql
from databases.incidents import purchase
from forked_commands import run_command
from polling import WAIT_S
from raytx import DefiniteError
from raytx.application.app import load_app
from raytx.deploy.code_copy import copy_code
from raytx.deploy.databases.own_databases import password_warnings
from raytx.deploy.launch import check_opening
from raytx.storage.engines import place_at

CANARY = "canary-5f1c9e"
APP = """
from pydantic import BaseModel
from raytx import App, DatabaseService, Flow

class Order(BaseModel):
    amount: int

class Till(DatabaseService):
    name = "till"
    commits_last = False

    def transact_add(self, db, order: Order) -> int:
        return db.execute("UPDATE accounts SET balance = balance + %s", [order.amount]).rowcount

async def pay(tx, order):
    return await tx.step(till.transact_add, order)

till = Till()
app = App([till], [Flow(name="pay", input=Order, run=pay, services=[till])])
"""


def leaks(*folders):
    files = [one for folder in folders for one in folder.rglob("*") if one.is_file()]
    assert files
    return [one for one in files if CANARY.encode() in one.read_bytes()]


@pytest.mark.needs_ray
def test_a_url_in_the_environment_reaches_the_ray_actors_and_nothing_else(
    server, tmp_path, monkeypatch
):
    url = new_database(server).replace("@", f":{CANARY}@")
    monkeypatch.setenv("RAYTX_TILL_URL", url)

    def raytx(*arguments):
        done = run_command(*arguments, "--data", "data", cwd=tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        assert CANARY not in done.stdout + done.stderr

    (tmp_path / "till.py").write_text(APP)
    (tmp_path / "order.json").write_text('{"amount": 1}')
    try:
        raytx("up", "--app", "till:app", "--no-dashboard")
        raytx("submit", "order.json", "--flow", "pay")
        (tmp_path / "till.py").write_text(APP.replace("+ %s", "+ 10 * %s"))
        raytx("reload")
        (tmp_path / "order.json").write_text('{"amount": 2}')
        raytx("submit", "order.json", "--flow", "pay")
        raytx("status", "--json")
        raytx("backup", "backup")
    finally:
        raytx("down")
    assert '"till": []' in (tmp_path / "data" / "votes.json").read_text()
    raytx("audit")
    assert sql(url, "SELECT max(balance) FROM accounts") == 121
    assert leaks(tmp_path) == []


def test_no_error_has_the_password(rig, ops, tmp_path, caplog):
    rig.east.url = rig.urls[0].replace("@", f":{CANARY}@")
    rig.run(purchase)
    rig.stop()
    texts = []
    for url in (f"postgresql://a:{CANARY}@[", f"password={CANARY} x", f"mysql://a:{CANARY}@/b"):
        rig.east.url = url
        with pytest.raises(DefiniteError) as raised:
            assert rig.client
        texts += [raised.value, ops.command("settle", exit_code=1)]
    rig.east.url = f"postgresql://a:{CANARY}@/b?host=/nonexistent"
    rig.deadline_ms = 1_000
    texts += [rig.submit(purchase).outcome(WAIT_S), ops.command("status"), ops.console("/")]
    texts += [ops.command("audit", "--app", "any:app", exit_code=3, as_json=False), ops.back_up()]
    ops.kill()
    assert "/nonexistent" in str(texts)
    assert CANARY not in f"{texts}{caplog.text}"
    assert leaks(tmp_path) == []


def test_a_password_in_the_copied_code_gets_a_warning(rig):
    rig.east.url = f"postgresql://a:{CANARY}@/b"
    files = {"a.py": rig.east.url.encode(), "b.py": b'"PASSWORD": "%s"' % CANARY.encode(), "c": b""}
    warnings = password_warnings(rig.app, files)
    assert [one.split()[0] for one in warnings] == ["a.py", "b.py"]
    assert CANARY not in str(warnings)


def test_every_supervisor_opens_with_the_warning_about_a_password(server, tmp_path, monkeypatch):
    url = new_database(server).replace("@", f":{CANARY}@")
    folder = tmp_path / "code"
    folder.mkdir()
    (folder / "careless_till.py").write_text(APP.replace("= Till()", f"= Till(url={url!r})"))
    monkeypatch.syspath_prepend(folder)
    place = place_at(tmp_path / "data")
    place.prepare()
    try:
        code = copy_code(place.path, load_app("careless_till:app"), str(folder))
        opening = check_opening(place, "careless_till:app", None, code)
    finally:
        del sys.modules["careless_till"]
    (warning,) = (one for one in opening.warnings if "password" in one)
    assert "careless_till.py contains the database password of service 'till'" in warning
