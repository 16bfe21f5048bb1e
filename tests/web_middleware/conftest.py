from contextlib import ExitStack

import pytest
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.db import connections
from psycopg.conninfo import conninfo_to_dict

from databases.banks import sql
from databases.stacks import NOTES
from django_setup import set_up_django
from raytx.actors.runtime.databases.postgres.connection import RECEIPTS_TABLE
from raytx.testing.postgres_server import PostgresServer
from web_middleware.sites import Site

# The app's role gets nothing but its membership in raytx's role.
ROLES = f"""CREATE ROLE raytx_shop LOGIN;
CREATE ROLE shop LOGIN NOINHERIT; GRANT raytx_shop TO shop;
CREATE SCHEMA own AUTHORIZATION raytx_shop; SET ROLE raytx_shop; SET search_path = own;
{RECEIPTS_TABLE}"""
EMPTY = f"""DROP SCHEMA public CASCADE; CREATE SCHEMA public AUTHORIZATION shop; SET ROLE shop;
{NOTES}"""


@pytest.fixture(scope="package")
def server(postgres_installed):
    with PostgresServer(max_prepared_transactions="4", fsync="off", timezone="CET") as started:
        sql(started.url, ROLES)
        yield started


@pytest.fixture
def url(server):
    sql(server.url, EMPTY)
    return server.url


@pytest.fixture
def site_of(url, monkeypatch):
    set_up_django()
    monkeypatch.setattr(settings, "ROOT_URLCONF", None, raising=False)
    for alias in ("east", "west"):
        options = conninfo_to_dict(url) | {"user": "shop"}
        monkeypatch.setitem(connections.settings[alias], "OPTIONS", options)
    with ExitStack() as stack:
        yield lambda *given, **more: stack.enter_context(Site(given[0], url, *given[1:], **more))


@pytest.fixture
def closes_bodies(monkeypatch):
    """Django 5.2 leaves the body of a cancelled request to the garbage collector, which warns."""
    read_body = ASGIHandler.read_body

    async def remember(*arguments):
        return bodies.enter_context(await read_body(*arguments))

    monkeypatch.setattr(ASGIHandler, "read_body", remember)
    with ExitStack() as bodies:
        yield
