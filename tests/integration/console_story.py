"""An operator's day in the console, which any kind of deployment of `console_cards` can serve."""

import re

from integration.console_browser import expect, follow
from integration.console_cards import Order
from polling import WAIT_S, until
from unit.cli.operator_commands import run

APP = "integration.console_cards:app"
REASON = "checked by 👩‍💻"


class Story:
    def __init__(self, page, client, data, folder):
        self.page = page
        self.client = client
        self.data = data
        self.folder = folder

    def tell(self):
        self.unanswered_step()
        self.resolved_void()
        self.repeated_redrive()
        self.events()
        self.pause_in_an_outage()

    def order(self, name, *troubles, **fields):
        folder = self.folder / name
        folder.mkdir()
        for trouble in troubles:
            (folder / trouble).touch()
        return Order(folder=str(folder), **fields)

    def command(self, *arguments):
        result = run(*arguments, "--data", self.data)
        assert result.exit_code == 0, result.output
        return " ".join(result.output.split())

    def says(self, text):
        expect(self.page.locator("main")).to_contain_text(text)

    def never_says(self, pattern):
        assert not re.search(pattern, self.page.locator("main").text_content())

    def confirm(self, button):
        self.page.get_by_label("Reason").fill(REASON)
        follow(self.page.get_by_role("button", name=button))

    def unanswered_step(self):
        handle = self.client.submit("buy", self.order("503", "down"), key="503", deadline_ms=1_500)
        self.page.goto(f"/transactions/{handle.outcome(WAIT_S).transaction}")
        expect(self.page.locator("h1 .state-aborted")).to_be_visible()
        self.says("Step charge was never answered")
        self.never_says("PREPARED|held|ROLLED_BACK|rolled back")
        shown = self.command("show", "503")
        assert "step charge was never answered" in shown
        assert not re.search("PREPARED|held|ROLLED_BACK|tok_canary", shown)
        assert '"card_token": "[redacted]"' in shown

    def resolved_void(self):
        order = self.order("void", "no-voids", is_in_stock=False)
        txn = self.client.submit("buy", order, key="void").outcome(WAIT_S).transaction
        self.page.goto(f"/transactions/{txn}")
        self.says("NO_VOID")
        expect(self.page.get_by_role("link", name="Mark charge as done…")).to_be_visible()
        self.never_says("Nothing needs to be done")
        self.page.goto(f"/acts/new?act=resolve&id={txn}&step=charge")
        self.page.get_by_label("Recorded with your name").fill("ann")
        self.confirm("Mark as done")
        self.says(f"{REASON} by ann")
        self.page.goto(f"/transactions/{txn}")
        expect(self.page.locator("h1 .state-aborted")).to_be_visible()
        self.says("Step charge was resolved by hand, by ann")
        self.never_says("ROLLED_BACK|rolled back")
        shown = self.command("show", "void")
        assert "resolved by hand, by ann" in shown
        assert 'result: {"id": "auth-1"}' in shown

    def repeated_redrive(self):
        order = self.order("redrive", "declining")
        handles = [self.client.start("buy", order, key=f"declined-{n}") for n in range(8)]
        ids = [handle.answer(WAIT_S) for handle in handles]
        until(lambda: all(" ABORTED " in self.command("show", txn) for txn in ids))
        (self.folder / "redrive" / "declining").unlink()
        pages = [self.page, self.page.context.new_page()]
        for page in pages:
            page.goto("/acts/new?act=redrive&code=DECLINED")
            page.get_by_label("Reason").fill(REASON)
        follow(self.page.get_by_role("button", name="Redrive 8"))
        until(lambda: len(list((self.folder / "redrive").glob("*.captured"))), 8)
        follow(pages[1].get_by_role("button", name="Redrive 8"))
        for page in pages:
            expect(page.get_by_role("status")).to_contain_text("8 transactions were run again")
        pages[1].close()
        self.page.goto(f"/acts/new?act=redrive&id={ids[0]}")
        self.says("already been redriven")
        self.never_says("can run again")

    def events(self):
        handle = self.client.submit("collect", self.order("events"), key="events")
        address = f"/transactions/{handle.waiting().answer(WAIT_S).transaction}/events/approval"
        self.page.goto("/transactions?flow=collect")
        follow(self.page.get_by_role("button", name="Cancel…"))
        self.says("Sleeping flows also match, but are left out")
        follow(self.page.get_by_role("link", name="Cancel the sleeping flows…"))
        self.says("This flow is waiting for an event")

        self._send(address, limit="ten")
        self.says("valid integer")
        self.page.get_by_label("Limit").fill("10")
        follow(self.page.get_by_role("button", name="Send approval"))
        self._send(address, limit="10")
        self.says("This event is a repeat")
        body = '{"approval_token": "secret", "limit": 10}'
        assert "is a repeat" in self.command("signal", "events", "approval", body)
        self.page.get_by_label("Item").fill("second")
        follow(self.page.get_by_role("button", name="Send approval"))
        assert list(handle.outcome(WAIT_S).value) == [len("secret")] * 2

    def _send(self, address, limit):
        self.page.goto(address)
        self.page.get_by_label("Approval Token").fill("secret")
        self.page.get_by_label("Limit").fill(limit)
        follow(self.page.get_by_role("button", name="Send approval"))

    def pause_in_an_outage(self):
        order = self.order("outage", "down")
        for number in range(60):
            self.client.start("buy", order, key=f"outage-{number}").answer(WAIT_S)
        self.page.goto("/")
        self.says("cards has been down")
        self.page.goto("/acts/new?act=pause&service=cards")
        self.says("Open transactions that need it wait")
        self.confirm("Pause")
        (self.folder / "outage" / "down").unlink()
        self.page.goto("/")
        self.says("cards is paused, so it gets only commits and rollbacks")
        self.never_says("has been down|closes automatically")
        self.page.goto("/acts/new?act=resume&service=cards")
        self.confirm("Resume")
        until(lambda: len(list((self.folder / "outage").glob("*.captured"))), 60)
