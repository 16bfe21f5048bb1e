"""Apps for real servers. Each factory hides the packages that such a service would not have."""

# ruff: noqa: PLC0415

import os
import sys
from urllib.parse import parse_qsl, urlsplit

URL = os.environ["SHOP_URL"]
SECRET = os.environ["SHOP_SECRET"]
ADD = "INSERT INTO notes VALUES ('{}') ON CONFLICT DO NOTHING"


def hide(*names: str) -> None:
    sys.modules.update(dict.fromkeys(("raytx", "ray", *names)))


def flask_app():
    hide("psycopg", "django")
    import flask
    import sqlalchemy as sa

    from raytx_web import Join, after_commit

    app = flask.Flask("shop")
    engine = sa.create_engine(URL.replace(":", "+psycopg2:", 1), pool_size=1, max_overflow=0)

    def write(name):
        with engine.begin() as db:
            db.exec_driver_sql(ADD.format(name))

    @app.post("/add/<name>")
    def add(name):
        write(name)
        after_commit(lambda: write(f"after {name}"))
        return str(os.getpid())

    app.wsgi_app = Join(app.wsgi_app, engine=engine, secret=SECRET)
    return app


def fastapi_app():
    hide("psycopg", "django")
    import fastapi
    from sqlalchemy.ext.asyncio import create_async_engine

    from raytx_web import Join

    # Behind a pooler, the app's own connections cannot keep prepared statements either.
    names = {"prepared_statement_name_func": str, "statement_cache_size": 0}
    address = URL.replace(":", "+asyncpg:", 1) + "&prepared_statement_cache_size=0"
    app = fastapi.FastAPI()
    engine = create_async_engine(address, connect_args=names)

    async def write(name):
        async with engine.begin() as db:
            await db.exec_driver_sql(ADD.format(name))

    @app.post("/add/{name}")
    async def add(name: str, tasks: fastapi.BackgroundTasks) -> int:
        await write(name)
        tasks.add_task(write, f"after {name}")
        return os.getpid()

    return Join(app, engine=engine, secret=SECRET)


def django_wsgi():
    hide("psycopg", "sqlalchemy")
    return _django("wsgi")


def django_asgi():
    hide("psycopg2", "sqlalchemy")
    return _django("asgi")


def _django(interface: str):
    from importlib import import_module

    from django.conf import settings
    from django.db import connection, transaction
    from django.http import HttpResponse
    from django.urls import path

    from raytx_web import Join

    def write(name):
        with connection.cursor() as cursor:
            cursor.execute(ADD.format(name))

    def add(_request, name):
        write(name)
        transaction.on_commit(lambda: write(f"after {name}"))
        return HttpResponse(os.getpid())

    options = dict(parse_qsl(urlsplit(URL).query), user="shop")
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "OPTIONS": options}
    settings.configure(DATABASES={"default": database}, ROOT_URLCONF=(path("add/<name>", add),))
    app = getattr(import_module(f"django.core.{interface}"), f"get_{interface}_application")()
    return Join(app, alias="default", secret=SECRET)
