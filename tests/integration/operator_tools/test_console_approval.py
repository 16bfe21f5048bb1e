"""An operator approves one flow in the console and cancels another, on a real deployment."""

from __future__ import annotations

import json

import pytest

from integration.console_browser import PHONE, follow, opened_page, running_browser, running_console
from polling import WAIT_S
from raytx import OutcomeKind, connect
from raytx.admin.audit.auditor import audit
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.storage.data_directory import DataDirectory
from unit.cli.operator_commands import run
from unit.console import market

pytestmark = pytest.mark.usefixtures("browser_installed")


def test_a_flow_is_approved_in_the_console_and_another_is_cancelled(tmp_path):
    data = tmp_path / "data"

    def command(*arguments):
        result = run(*arguments, "--data", data, "--json")
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    with connect(data, app=market.PATH, in_process=True) as client:
        first, second = (
            client.submit(market.checkout, market.Order(order_id=key), key=key) for key in "ab"
        )
        approved, cancelled = (one.waiting().answer(WAIT_S).transaction for one in (first, second))
        status = command("status")
        assert (status["open"], status["healthy"], status["advice"]) == (0, True, [])
        assert status["sleeping"] == [{"saga": "checkout", "version": 1, "transactions": 2}]
        assert command("top", "--every", "0.1")["totals"]["sleeping"] == 2
        report = audit(data, market.app)
        assert report.examples == []
        assert report.sleeping == 2

        with (
            running_console(data) as url,
            running_browser() as browser,
            opened_page(browser, url) as page,
        ):
            page.set_viewport_size(PHONE)
            page.goto("/waiting")
            follow(page.locator("tr", has_text=approved).get_by_role("link", name="Send event"))
            page.get_by_label("Yes").check()
            assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
            follow(page.get_by_role("button", name="Send approval"))
            page.locator("h1 .state-committed").wait_for()
        assert first.outcome(WAIT_S).value == market.Label(tracking="VAN-a")
        (event,) = command("show", approved)["flow"]["events"]
        assert (event["sender"], event["body"]["approved"]) == ("console", True)

        assert command("cancel", "--flow", "checkout", "--yes")["transactions"] == []
        assert command("cancel", "--sleeping", "--yes")["counts"] == {"done": 1}
        assert second.outcome(WAIT_S).status is OutcomeKind.ABORTED
        command_line = run("watch", cancelled, "--data", data, "--for", WAIT_S)
        assert "ended" in command_line.stdout
        assert command("show", cancelled)["flow"]["stages"][-1]["woken_by"] == "cancel"
        assert wait_until_finished(DataDirectory(data), WAIT_S)
    report = audit(data, market.app)
    assert report.examples == []
    assert report.committed == 1
    assert report.aborted == 1
    assert report.locks == 0
