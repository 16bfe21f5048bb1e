"""A Django service and one on an async engine. The test copies this file, and changes the copy."""

import os
import time
from pathlib import Path

import django
from django.conf import settings
from django.db import transaction
from pydantic import RootModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from raytx import App, DatabaseService, DjangoService, Flow

ENGINE_WORKERS = 1
URL = os.environ["RAYTX_SITE_URL"]
FOLDER = Path(os.environ["CALLBACKS"])
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "x"}})
django.setup()


class Site(DjangoService):
    name = "site"
    transaction_isolation = "READ COMMITTED"
    workers = 2

    def transact_announce(self, db, name: str) -> int:
        def call_back():
            while not (FOLDER / "go").exists():
                time.sleep(0.05)
            # Outlast the start of `raytx down`.
            time.sleep(3)
            (FOLDER / f"{name}.done").touch()

        transaction.on_commit(call_back)
        return os.getpid()


class Notes(DatabaseService):
    name = "notes"
    transaction_isolation = "READ COMMITTED"
    workers = ENGINE_WORKERS
    engine = create_async_engine(URL.replace("postgresql:", "postgresql+asyncpg:"))
    refusals = {LookupError: "UNWANTED"}

    async def transact_add(self, db: AsyncSession, name: str) -> int:
        async with self.engine.begin() as own:
            await own.execute(text("INSERT INTO notes VALUES (:name)"), {"name": name})
        if name == "spam":
            raise LookupError
        return os.getpid()


async def post(tx, name) -> list[int]:
    return [await tx.step("site.announce", name.root), await tx.step("notes.add", name.root)]


flow = Flow(name="post", input=RootModel[str], run=post, services=[Site(), Notes()])
app = App(flow.services, [flow])
