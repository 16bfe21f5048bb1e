"""Blocking calls of one service leave the threads and the name lookups of the others alone."""

import asyncio
import threading

from pydantic import BaseModel

from polling import WAIT_S, until
from raytx import App, Call, Flow, Service, Tx, connect

THREADS_MAX = 32


class Errand(BaseModel):
    number: int = 0


class Mail(Service):
    name = "mail"

    def __init__(self):
        super().__init__()
        self.waiting = 0
        self.is_back = threading.Event()

    async def perform_send(self, call: Call, number: int) -> None:
        self.waiting += 1
        await asyncio.to_thread(self.is_back.wait)


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, number: int) -> None:
        await asyncio.to_thread(int)
        await asyncio.get_running_loop().getaddrinfo("127.0.0.1", 1)

    async def commit_charge(self, call: Call, number: int, result: None) -> None: ...

    async def rollback_charge(self, call: Call, number: int, result: None) -> None: ...


def test_slow_mails_do_not_delay_a_charge(tmp_path):
    mail = Mail()
    cards = Cards()

    @Flow.define(services=[mail])
    async def greet(tx: Tx, errand: Errand) -> None:
        tx.after_commit(mail.perform_send, errand.number)

    @Flow.define(services=[cards])
    async def buy(tx: Tx, errand: Errand) -> None:
        await tx.step(cards.prepare_charge, errand.number)

    with connect(tmp_path / "data", app=App(flows=[greet, buy]), in_process=True) as client:
        try:
            for number in range(THREADS_MAX + 1):
                client.submit(greet, Errand(number=number))
            until(lambda: mail.waiting > THREADS_MAX)
            assert client.submit(buy, Errand()).outcome(WAIT_S).committed
        finally:
            mail.is_back.set()
