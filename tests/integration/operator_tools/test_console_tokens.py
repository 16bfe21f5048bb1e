"""A replaced token stops working in every server that has accepted it."""

import re
import subprocess
import sys
from contextlib import contextmanager

import httpx2
import pytest

from child_processes import ChildProcess
from integration.console_browser import (
    expect,
    follow,
    opened_page,
    running_browser,
    running_console,
)
from integration.desk_rig import opened_desk
from needs import on_postgres
from polling import WAIT_S

pytestmark = pytest.mark.usefixtures("browser_installed")


@pytest.fixture(scope="module")
def browser():
    with running_browser() as browser:
        yield browser


@contextmanager
def running_api(data):
    command = [sys.executable, "-m", "raytx.cli.main", "serve", "--port", "0", "--data", str(data)]
    with ChildProcess(command, stdout=subprocess.PIPE, text=True) as process:
        yield re.search(r"http://\S+", process.stdout.readline())[0]
        process.terminate()
        assert process.wait(WAIT_S) == 0


def log_in(page, token):
    page.get_by_label("Name").fill("ada")
    page.get_by_label("Token").fill(token)
    follow(page.get_by_role("button", name="Log in"))


@pytest.mark.parametrize("storage", ["directory", on_postgres("postgresql")])
def test_a_new_token_ends_the_old_one_and_its_sessions_in_another_console(
    browser, request, storage
):
    with (
        opened_desk(request, storage) as desk,
        running_console(desk.data, "--login") as url,
        opened_page(browser, url, statuses=[401, 403]) as page,
    ):
        file = desk.client.deployment.place.path / "console.token"
        old = file.read_text()
        page.goto("/acts/new?act=pause&flow=place")
        log_in(page, old)
        page.get_by_label("Reason").fill("with the old token")
        with running_console(desk.data, "--new-token") as second:
            assert httpx2.get(f"{second}login", timeout=WAIT_S).status_code == 200
            follow(page.get_by_role("button", name="Pause"))
        assert desk.operator.pauses().paused == []

        log_in(page, old)
        expect(page.get_by_role("alert")).to_contain_text("Wrong token")
        log_in(page, file.read_text())
        expect(page.get_by_label("Reason")).to_have_value("with the old token")

        file.unlink()
        page.goto("/acts")
        log_in(page, " ")
        expect(page.get_by_role("alert")).to_contain_text("file is missing")


def test_a_replaced_token_stops_working_in_another_api_server(request):
    def status(url, token):
        headers = {"authorization": f"Bearer {token}"}
        answer = httpx2.get(f"{url}v1/transactions/search", headers=headers, timeout=WAIT_S)
        return answer.status_code

    with opened_desk(request) as desk, running_api(desk.data) as url:
        file = desk.data / "api.token"
        old = file.read_text()
        assert status(url, old) == 200
        file.unlink()
        assert status(url, old) == 401
        with running_api(desk.data) as second:
            for server in url, second:
                assert (status(server, old), status(server, file.read_text())) == (401, 200)
