"""A Django service whose `on_commit` callback writes a receipt for each order."""

import os
import time
from pathlib import Path

import django
from django.conf import settings
from django.db import connection, transaction
from pydantic import RootModel

from raytx import App, DjangoService, Flow, Tx
from raytx.deploy.processes import own_command

FOLDER = Path(os.environ["FOLDER"])
# The test's own process imports this module too, as a client.
if "COMMITS_LAST" in os.environ:
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "x"}
    settings.configure(DATABASES={"default": database})
    django.setup()
    own_command.IMPATIENCE_S_MIN = 0.5


class Site(DjangoService):
    name = "site"
    transaction_isolation = "READ COMMITTED"
    commits_last = bool(os.environ.get("COMMITS_LAST"))

    def transact_save(self, db, number: int) -> None:
        def send_receipt():
            time.sleep(0.2)
            (FOLDER / f"{number}.receipt").touch()
            while (FOLDER / "hangs").exists():
                time.sleep(0.05)

        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO orders VALUES (%s)", [number])
        transaction.on_commit(send_receipt)


site = Site()


@Flow.define(services=[site])
async def buy(tx: Tx, number: RootModel[int]) -> None:
    await tx.step(site.transact_save, number.root)


app = App(flows=[buy])
