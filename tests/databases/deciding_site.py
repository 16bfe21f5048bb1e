"""A Django service with workers that commits last. Its callbacks write to the file `CALLBACKS`."""

import os
from pathlib import Path

import django
from django.conf import settings
from django.db import connection, transaction
from pydantic import RootModel

from raytx import App, DjangoService, Flow

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "x"}})
django.setup()


class DecidingSite(DjangoService):
    name = "site"
    transaction_isolation = "READ COMMITTED"
    commits_last = True
    workers = 2

    def transact_announce(self, db, name: str) -> int:
        def call_back():
            with Path(os.environ["CALLBACKS"]).open("a") as file:
                file.write(f"{name} {run}\n")

        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO posts (name) VALUES (%s) RETURNING id", [name])
            (run,) = cursor.fetchone()
        transaction.on_commit(call_back)
        return os.getpid()


async def post(tx, name) -> int:
    return await tx.step("site.announce", name.root)


flow = Flow(name="post", input=RootModel[str], run=post, services=[DecidingSite()])
app = App(flow.services, [flow])
