"""Workers with real connections that run on their service's event loop, and so need no Ray."""

import asyncio

from polling import WAIT_S
from raytx.actors.runtime import database_actor
from raytx.actors.runtime.databases.lanes.pool import WorkerPool
from raytx.actors.runtime.databases.lanes.worker import Worker
from raytx.actors.runtime.databases.lanes.worker_messages import MESSAGES, PING_S, Ping


class LocalWorker:
    """A worker, and also the port through which its service calls it."""

    def __init__(self, name, actor, store):
        self._database = actor._process.open_database(
            actor._service, store, actor._handlers, actor._watchdog, actor._failed
        )
        self._worker = Worker(name, self._database)
        actor._spawn(self._tick()).add_done_callback(lambda _: self._database.close())

    async def call(self, payload):
        message = MESSAGES.decode(payload)
        if isinstance(message, Ping):
            return self._worker.ping(message)
        return await self._worker.work(message)

    async def _tick(self):
        while True:
            await asyncio.sleep(PING_S)
            self._worker.tick(WAIT_S)


def add_workers(monkeypatch, count):
    """Give this many workers to each database service that starts in this process."""

    def open_pool(actor, names, owner):
        ports = {name: LocalWorker(name, actor, owner.store) for name in names}
        return WorkerPool(actor._lanes, ports, owner, actor._spawn, actor._process.stretched)

    names = [f"worker-{number}" for number in range(count)]
    monkeypatch.setattr(database_actor, "worker_actors", lambda *_: names)
    monkeypatch.setattr(database_actor.DatabaseActor, "_open_pool", open_pool)
