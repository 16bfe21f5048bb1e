"""Uses the console's buttons without a browser."""

import re
from contextlib import contextmanager
from html import unescape
from urllib.parse import urlencode

from starlette.testclient import TestClient

from polling import until
from raytx.console.connection import ConnectionState, ConsoleConnection
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.console.site import build_site


@contextmanager
def attached_site(place, app):
    connection = ConsoleConnection(place)
    connection.start()
    try:
        until(lambda: connection.status.state, ConnectionState.ATTACHED)
        yield build_site(Queries(place, app), connection, Access())
    finally:
        connection.close()


@contextmanager
def console_buttons(place, app):
    """Yield a function that follows a button of a transaction's page, and sends its form."""

    def press(transaction, button, **filled):
        shown = until(
            lambda: re.search(
                f'href="([^"]*)">{button}', browser.get(f"/transactions/{transaction}").text
            )
        )
        page = browser.get(unescape(shown[1])).text
        form = page[page.rindex('action="/acts"') :]
        hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form)
        assert all(f'name="{name}"' in form for name in filled)
        fields = {name: unescape(value) for name, value in hidden} | filled
        headers = {"content-type": "application/x-www-form-urlencoded"}
        body = urlencode({"reason": "asked the bank", **fields})
        return browser.post("/acts", content=body, headers=headers)

    with (
        attached_site(place, app) as site,
        TestClient(site, base_url="http://127.0.0.1:8300") as browser,
    ):
        yield press


def page_of(place, app, transaction):
    """Return a transaction's page, from a console that has not connected."""
    site = build_site(Queries(place, app), ConsoleConnection(place), Access())
    with TestClient(site, base_url="http://127.0.0.1:8300") as browser:
        return browser.get(f"/transactions/{transaction}").text
