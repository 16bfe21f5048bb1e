"""A simulated handler cannot reach a real database through libpq."""

from __future__ import annotations

from contextlib import closing

import psycopg
import pytest
from psycopg import connect

from raytx import Call, Service, State, Tx
from raytx.errors import OutsideCall
from raytx.testing import check_app, given
from unit.testing.parcels import Carrier, Parcel, app_of


async def book(tx: Tx, parcel: Parcel) -> None:
    await tx.step("post.book", parcel)


def scenario(app) -> None:
    given(app).submitted("send", {"to": "Cork"}).run()


@pytest.mark.parametrize("check", [check_app, scenario])
@pytest.mark.parametrize("way", ["new", "imported by name", "opened before"])
def test_a_handler_cannot_run_a_statement(postgres, way, check) -> None:
    with psycopg.connect(postgres.url, autocommit=True) as opened:

        class Calling(Carrier):
            def prepare_book(self, state: State, request: Parcel) -> Parcel:
                if way == "opened before":
                    opened.execute("CREATE TABLE reached ()")
                else:
                    open_one = psycopg.connect if way == "new" else connect
                    with closing(open_one(postgres.url, autocommit=True)) as db:
                        db.execute("CREATE TABLE reached ()")
                return request

        with pytest.raises(OutsideCall, match="PostgreSQL through psycopg"):
            check(app_of(book, Calling("post")))
        assert opened.execute("SELECT to_regclass('reached')").fetchone() == (None,)


@pytest.mark.parametrize("check", [check_app, scenario])
def test_an_async_handler_cannot_connect(postgres, check) -> None:
    class Calling(Service):
        name = "post"

        async def prepare_book(self, call: Call, request: Parcel) -> Parcel:
            await (await psycopg.AsyncConnection.connect(postgres.url)).close()
            return request

        async def commit_book(self, call: Call, request: Parcel, result: Parcel) -> None: ...

        async def rollback_book(self, call: Call, request: Parcel, result: Parcel | None) -> None:
            pass

    with pytest.raises(OutsideCall, match="PostgreSQL through psycopg"):
        check(app_of(book, Calling()))
