"""An open console follows a deployment through a freeze, a standby's takeover and a stop."""

import re
import signal

import pytest

from integration.console_browser import expect, opened_page, running_browser, running_console
from integration.console_story import APP, REASON, Story
from polling import WAIT_S, until
from raytx import connect
from replicas.programs import Replicas

pytestmark = pytest.mark.usefixtures("browser_installed")


def test_the_console_tells_the_truth_through_a_takeover(postgres_url, tmp_path):
    with Replicas(tmp_path, postgres_url) as replicas:
        active = replicas.start(APP)
        client = replicas.enter_context(connect(postgres_url, app=APP, start=False, lazy=True))
        story = Story(None, client, postgres_url, tmp_path)
        declined = client.submit("buy", story.order("first", "declining"), key="first")
        aborted = declined.outcome(WAIT_S).transaction
        with (
            running_console(postgres_url) as url,
            running_browser() as browser,
            opened_page(browser, url, statuses=(400, 409)) as page,
        ):
            page.goto("/")
            expect(page.locator(".connection")).to_have_text("connected")
            active.process.send_signal(signal.SIGSTOP)
            try:
                expect(page).to_have_title(re.compile("^(Unreachable|Down) · "))
                expect(page.locator(".connection")).to_contain_text("read-only")
            finally:
                active.process.send_signal(signal.SIGCONT)
            expect(page.locator(".connection")).to_have_text("connected")

            story.page = page
            story.unanswered_step()
            standby = replicas.start(APP)
            until(lambda: "standing_by" in standby.output)
            page.goto(f"/acts/new?act=redrive&id={aborted}&include=submitted")
            page.get_by_label("Reason").fill(REASON)
            active.process.kill()
            active.process.wait()
            assert (
                client.submit("remind", story.order("next"), key="next").outcome(WAIT_S).committed
            )
            overview = page.context.new_page()
            overview.goto("/shards")
            expect(overview.locator("tbody")).to_contain_text(str(standby.process.pid))
            overview.close()
            (tmp_path / "first" / "declining").unlink()
            page.get_by_role("button", name="Redrive").click()
            story.says("1 transaction was run again")
            story.resolved_void()
            story.repeated_redrive()
            story.events()
            story.pause_in_an_outage()

            # After a SIGTERM, the deployment still waits for a replica to take over.
            standby.stop()
            expect(page).to_have_title(re.compile("^(Unreachable|Down) · "))
            story.command("down")
            expect(page).to_have_title(re.compile("^Down · "))
