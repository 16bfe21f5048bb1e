"""The marketplace of docs/examples on real processes: FastAPI, a deployment and a browser.

`RAYTX_SCREENSHOTS=DIR` saves the console's pages.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import httpx2
import pytest

from child_processes import ChildProcess
from forked_commands import run_command
from integration.console_browser import (
    DESK,
    PHONE,
    follow,
    opened_page,
    running_browser,
    running_console,
)
from integration.user_programs import kill_deployment
from marketplace_example import SOURCE, order, write_copy
from polling import WAIT_S
from raytx import connect
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.storage.engines import place_at

pytestmark = [pytest.mark.needs_ray, pytest.mark.usefixtures("browser_installed")]
VERIFY_AT = "https://bank.example/verify"
LARGE = order(card="3ds", price_minor=60_000, country="IE")
FORGOTTEN = order(card="forgotten", price_minor=70_000, lot=2)
SHORT_REVIEW = 'timedelta(seconds=1) if order.card == "forgotten" else timedelta(days=3)'


def raytx(*arguments):
    done = run_command(*arguments, "--json")
    assert done.returncode == 0, f"{arguments}\n{done.stdout}\n{done.stderr}"
    return json.loads(done.stdout)


@contextmanager
def running_market(data):
    """Run the deployment and `uvicorn marketplace:api` (killed on exit); yield an HTTP client."""
    with pytest.MonkeyPatch.context() as shell, socket.create_server(("127.0.0.1", 0)) as port:
        shell.setenv("RAYTX_DATA", str(data))
        url = f"http://127.0.0.1:{port.getsockname()[1]}"
        command = [sys.executable, "-m", "uvicorn", "marketplace:api", "--fd", str(port.fileno())]
        try:
            raytx("up", "--app", "marketplace:app", "--shards", 1, "--no-dashboard")
            with (
                ChildProcess(command, pass_fds=[port.fileno()]) as front,
                httpx2.Client(base_url=url, timeout=WAIT_S, trust_env=False) as http,
            ):
                try:
                    yield http
                finally:
                    front.kill()
        finally:
            raytx("down")


def put(http, key, body):
    response = http.put(f"/orders/{key}", json=body)
    return response.status_code, response.json()


def webhook(http, key, *, approved=True):
    return http.post(f"/webhooks/verification/{key}", json={"approved": approved}).status_code


def look_at(page, name):
    for size in (DESK, PHONE):
        page.set_viewport_size(size)
        if folder := os.environ.get("RAYTX_SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{name}-{size['width']}.png"), full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") == size["width"], name


def approve_in_console(data, transaction):
    with (
        running_console(data) as url,
        running_browser() as browser,
        opened_page(browser, url) as page,
    ):
        page.goto("/waiting")
        look_at(page, "marketplace-waiting")
        follow(page.locator("tr", has_text=transaction).get_by_role("link", name="Send event"))
        page.get_by_label("Yes").check()
        look_at(page, "marketplace-review")
        follow(page.get_by_role("button", name="Send review"))
        page.locator("h1 .state-committed").wait_for()
        look_at(page, "marketplace-committed")


def stored(data, service):
    with closing(StoreReader(place_at(data).read_service(service))) as reader:
        return dict(reader.state().items())


def test_an_order_that_awaits_its_review_survives_a_reload_a_kill_and_a_copy(
    tmp_path, postgres_url, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    data = tmp_path / "data"
    example = tmp_path / "marketplace.py"
    example.write_text(SOURCE)
    in_review = (202, {"waiting_for": "review", "verify_at": VERIFY_AT})

    with running_market(data) as http:
        assert webhook(http, "large") == 404
        verify = {"waiting_for": "verification", "verify_at": VERIFY_AT}
        assert put(http, "large", LARGE) == (202, verify)
        assert [webhook(http, "large"), webhook(http, "large")] == [204, 204]
        assert webhook(http, "large", approved=False) == 409
        assert put(http, "large", LARGE) == in_review
        status, problem = put(http, "large", FORGOTTEN)
        assert status == 409
        assert problem["code"] == "E_KEY_CONFLICT"
        assert put(http, "k" * 300, LARGE)[0] == 400
        assert put(http, "rival", order()) == (200, {"refused": "E_HELD"})

        write_copy(example, "timedelta(days=3)", SHORT_REVIEW)
        raytx("reload")
        assert put(http, "large", LARGE) == in_review
        kill_deployment(data)
        raytx("copy", data, postgres_url)

    with running_market(postgres_url) as http, connect(postgres_url) as client:
        assert put(http, "large", LARGE) == in_review
        transaction = client.lookup(key="large").accepted().answer(WAIT_S)
        put(http, "forgotten", FORGOTTEN)
        approve_in_console(postgres_url, transaction)
        assert put(http, "large", LARGE) == (200, {"tracking": "post-IE"})
        assert webhook(http, "large") == 204

        client.lookup(key="forgotten").outcome(WAIT_S)
        assert put(http, "forgotten", FORGOTTEN) == (200, {"refused": "E_WAIT_TIMEOUT"})
        assert webhook(http, "forgotten") == 410
        assert wait_until_finished(place_at(postgres_url), WAIT_S)

    assert stored(postgres_url, "cards") == {"3ds": 120_000}
    assert stored(postgres_url, "stock") == dict.fromkeys(["lamp-1", "vase-1", "desk-1"], "sold")
    audit = raytx("audit", "--data", postgres_url)
    assert (audit["ok"], audit["committed"], audit["aborted"], audit["open"]) == (True, 1, 2, 0)
