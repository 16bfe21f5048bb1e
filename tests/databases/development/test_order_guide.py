"""The guide's order runs on a server with default settings, and its endpoints survive an outage."""

import shlex
import subprocess
import sys
from datetime import timedelta
from importlib import import_module

import pytest
from starlette.testclient import TestClient

from databases.banks import new_database, sql
from further_examples import BOX_SCHEMA, STORE_API, write_further_examples
from integration.user_programs import run
from manual import EXAMPLES, ROOT, block_with, patched, write_examples
from polling import until
from raytx import connect
from raytx.testing import given
from raytx.testing.postgres_server import PostgresServer

TICKET = {"id": "t1"}
MODULES = ("cards", "store", "purchase", "store_api")


@pytest.fixture(scope="module")
def default_server(postgres_installed):
    with PostgresServer(fsync="off") as started:
        yield started


@pytest.fixture
def url(default_server, tmp_path, monkeypatch):
    write_examples(tmp_path)
    write_further_examples(tmp_path)
    schema = block_with("-- store.sql")
    url = new_database(default_server, schema)
    monkeypatch.setenv("RAYTX_STORE_URL", url)
    return url


@pytest.fixture
def web(url, tmp_path, monkeypatch):
    """The endpoints, without a deployment. They give up after 1 s instead of 10 s."""
    assert "timeout(10)" in STORE_API
    (tmp_path / "store_api.py").write_text(STORE_API.replace("out(10)", "out(1)"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name in MODULES:
        monkeypatch.delitem(sys.modules, name, raising=False)
    with TestClient(import_module("store_api").api) as client:
        yield client
    for name in MODULES:
        del sys.modules[name]


def command(start: str) -> list[str]:
    """Return the words of the guide's command that begins like this."""
    lines = block_with(f"$ {start}").splitlines()
    (line,) = (line for line in lines if line.startswith(f"$ {start}"))
    return shlex.split(line)[1:]


def raytx(folder, words) -> str:
    return "\n".join(run(folder, "-m", "raytx.cli.main", *words[1:]))


def repeated(web, method, path, **options):
    """Repeat a request while it gets 503, as the guide asks of callers."""
    responses = []

    def is_answered():
        responses.append(web.request(method, path, **options))
        return responses[-1].status_code != 503

    until(is_answered)
    return responses[-1]


def test_the_app_passes_the_doctor_and_a_strict_test(default_server, url, tmp_path):
    assert "is set up" in raytx(tmp_path, ["raytx", "doctor", "--no-ray", "--app", "purchase:app"])
    words = [*command("raytx test purchase:app"), "--postgres", default_server.url]
    words[words.index("--seconds") + 1] = "10"
    assert "runs of the flow" in raytx(tmp_path, words)


def test_the_box_office_passes_a_strict_test(default_server, url, tmp_path):
    options = ["--seconds", "10", "--postgres", default_server.url, "--schema", "box.sql"]
    words = ["raytx", "test", "tickets:app", *options, "--strict"]
    assert "runs of the flow" in raytx(tmp_path, words)


@pytest.fixture
def paying(postgres_installed, tmp_path, monkeypatch):
    """A booked ticket, whose capture takes effect but gets no answer."""
    write_examples(tmp_path)
    write_further_examples(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "schema.sql").write_text(BOX_SCHEMA)
    scenario = given(import_module("tickets").app, schema=tmp_path / "schema.sql")
    scenario = scenario.submitted("book", TICKET, key="book")
    scenario = scenario.submitted("pay", TICKET, key="pay", after=timedelta(seconds=10))
    yield scenario.provider("acquirer", "lost", nth=3)
    for name in ("tickets", "box", "acquirer"):
        del sys.modules[name]


def status_of_ticket(ended):
    return ended.database("box").execute("SELECT status FROM tickets").fetchone()[0]


def test_a_cancel_waits_for_a_capture_and_then_refunds_it(paying):
    scenario = paying.submitted("cancel", TICKET, key="cancel", after=timedelta(seconds=11))
    ended = scenario.expect("COMMITTED")
    assert [ended.outcome(key) for key in ("pay", "cancel")] == ["COMMITTED"] * 2
    assert "cancel.2" in ended.steps("cancel")
    assert (status_of_ticket(ended), ended.captured("acquirer")) == ("CANCELLED", 0)


def test_a_later_flow_may_refund_its_own_capture(paying):
    ended = paying.cancelled("pay", after=timedelta(seconds=11)).expect("COMMITTED")
    assert ended.outcome("pay") == "ABORTED"
    assert (status_of_ticket(ended), ended.captured("acquirer")) == ("UNPAID", 0)


def test_the_scenarios_of_the_guides_pass(url, tmp_path):
    files = "test_purchase.py", "test_ordering.py", "test_faults.py", "test_double_click.py"
    assert "7 passed" in run(tmp_path, "-m", "pytest", *files)[-1]


def test_the_guide_s_command_starts_its_own_server(url, tmp_path):
    words = command("raytx test purchase:purchase --seconds")
    words[words.index("--seconds") + 1] = "1e-9"
    assert "undisturbed" in raytx(tmp_path, [*words, "--only", "sweep"])


def test_the_bug_of_the_guide_is_reported_as_shown(default_server, url, tmp_path):
    page = (ROOT / "docs/how-to/simulator.md").read_text()
    (tmp_path / "purchase.py").write_text(patched(EXAMPLES["purchase"], page))
    words = [*command("raytx test purchase:purchase --only"), "--postgres", default_server.url]
    program = [sys.executable, "-m", "raytx.cli.main", *words[1:]]
    ended = subprocess.run(program, cwd=tmp_path, capture_output=True, text=True, check=False)
    _, shown, _ = block_with("purchase:purchase --only").split("[...]\n")
    assert shown in ended.stdout


def test_the_food_order_passes_with_a_fake_kitchen(server, url, tmp_path):
    words = f"raytx test test_ordering:app --seconds 10 --schema . --strict --postgres {server.url}"
    assert "undisturbed" in raytx(tmp_path, words.split())


def test_the_invariant_passes_and_reports_a_missing_undo_as_shown(default_server, url, tmp_path):
    words = [*command("raytx test books:app"), "--postgres", default_server.url]
    words[words.index("--seconds") + 1] = "1e-9"
    assert "several orders" in raytx(tmp_path, words)
    broken = EXAMPLES["store"].replace("rollback_review =", "rollback_take = rollback_review =")
    (tmp_path / "store.py").write_text(broken)
    program = [sys.executable, "-m", "raytx.cli.main", *words[1:]]
    ended = subprocess.run(program, cwd=tmp_path, capture_output=True, text=True, check=False)
    _, shown, _ = block_with("$ raytx test books:app").split("[...]\n")
    assert shown in ended.stdout


def test_the_endpoints_outlast_an_outage_and_read_their_own_writes(url, web, tmp_path):
    def place(key, **changes):
        return repeated(web, "POST", "/orders", json=order | {"id": key} | changes).status_code

    def status(key):
        return repeated(web, "GET", f"/orders/{key}").json()

    order = {"id": "o1", "sku": "lamp", "card": "tok_1"}
    assert web.post("/orders", json=order).status_code == 503
    with connect("store-data", app="purchase:app", in_process=True):
        assert [place("o1"), place("o1"), place("o1", sku="desk")] == [202, 202, 409]
        assert [place("o2"), place("o3", sku="desk")] == [202, 202]
        for key in ("o1", "o2"):
            until(lambda key=key: status(key).get("status"), "IN_REVIEW")
        until(lambda: status("o3"), {"status": "CANCELLED", "reason": "OUT_OF_STOCK"})
        assert "APPLIED" in raytx(tmp_path, ["raytx", "show", "o1", "--data", "store-data"])
        accepted = repeated(web, "POST", "/orders/o1/verdict?accepted=true")
        assert accepted.json() == {"status": "ACCEPTED", "reason": None}
        assert repeated(web, "POST", "/orders/o1/cancel").json()["status"] == "ACCEPTED"
        assert repeated(web, "POST", "/orders/o2/cancel").json()["reason"] == "E_CANCELLED"
    assert sql(url, "SELECT count FROM products") == 99
