"""The middleware gives up a connection to the app's database that has fallen silent."""

import pytest
from django.db import connections
from sqlalchemy import event

from silencing_proxy import SilencingProxy, quick_watcher, result_of, socket_of  # noqa: F401 - a fixture
from web_middleware.sites import STACKS


@pytest.mark.usefixtures("quick_watcher")
@pytest.mark.parametrize("stack", STACKS)
def test_a_silent_connection_is_replaced(server, site_of, stack, monkeypatch, caplog):
    with SilencingProxy(socket_of(server)) as proxy:
        address = {"host": "127.0.0.1", "port": proxy.port}
        options = connections.settings["east"]["OPTIONS"] | address
        monkeypatch.setitem(connections.settings["east"], "OPTIONS", options)
        site = site_of(stack)
        if site.framework != "django":
            event.listen(site.engine, "do_connect", lambda *given: given[3].update(address))
        site.raytx.prepare()
        assert proxy.silence()
        result_of(site.raytx.prepare)
    assert "gave up a silent database connection" in caplog.text


def test_an_alias_may_log_in_slowly(server, site_of, monkeypatch):
    with SilencingProxy(socket_of(server)) as proxy:
        address = {"host": "127.0.0.1", "port": proxy.port}
        options = connections.settings["east"]["OPTIONS"] | address
        monkeypatch.setitem(connections.settings["east"], "OPTIONS", options)
        site = site_of(next(stack for stack in STACKS if "django" in stack))
        proxy.prepare = lambda link: link.delay(6)
        assert site.raytx.prepare()
