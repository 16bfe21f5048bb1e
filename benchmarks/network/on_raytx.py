"""The program of a `Side` that uses raytx. Its own arguments are an app, and `ray` or `process`."""

import os
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, Final

import psycopg

from benchmarks.network.workload import Callers, serve
from raytx import Client, connect
from raytx.deploy.record import poll

PATIENCE_S: Final = 300
CHUNK: Final = 500


class Shop:
    def __init__(
        self,
        client: Client,
        connect: Callable[[], Client],
        log: psycopg.Connection[Any],
        callers: Callers,
    ) -> None:
        self._client = client
        self._connect = connect
        self._log = log
        self._callers = callers

    def place(self, flow: str, number: int, item: int) -> bool:
        order = {"number": number, "item": item}
        return self._client.submit(flow, order, key=str(number)).outcome(PATIENCE_S).committed

    def wake(self, flows: int) -> float:
        """Put flows to sleep, and return the seconds from the first event until all have ended."""
        client = self._client
        numbers = list(islice(self._callers.numbers, flows))
        chunks = [numbers[at : at + CHUNK] for at in range(0, flows, CHUNK)]
        sold = client.query("stock", "sold").answer()
        for chunk in chunks:
            # A client that stayed would keep reading the log for the sleepers' outcomes.
            with self._connect() as caller:
                for number in chunk:
                    caller.submit("hold", {"number": number, "item": number}, key=str(number))
            self._await("SELECT count(*) > %s FROM raytx.sleepers", chunk[-1] - numbers[0])
        began_s = time.monotonic()
        for chunk in chunks:
            for event in [client.signal("go", True, key=str(number)) for number in chunk]:
                event.answer(PATIENCE_S)
        self.finish()
        took_s = time.monotonic() - began_s
        if client.query("stock", "sold").answer() != sold + flows:
            raise SystemExit("the run is invalid: a woken flow has aborted")
        return took_s

    def finish(self) -> None:
        """Wait for the work that follows the outcomes."""
        self._await(
            "SELECT NOT EXISTS (SELECT FROM raytx.transactions WHERE ended_sequence = 0 "
            "UNION ALL SELECT FROM raytx.sleepers)"
        )

    def pids(self) -> list[int]:
        """The supervisor, the actors and Ray's servers are no descendants of this program."""
        deployment = self._client.deployment
        actors = (status["pid"] for status in deployment.statuses(PATIENCE_S))
        return [deployment.record.owner.pid, *actors, *deployment.server_pids().values()]

    def _await(self, query: str, *values: int) -> None:
        ask = partial(self._log.execute, query, values)
        if not poll(lambda: ask().fetchall()[0][0], bool, PATIENCE_S, every_s=0.05):
            raise TimeoutError(query)


def main(program: str, own: str, stock: str, wallets: str, *variant: str) -> None:
    os.environ.update(RAYTX_STOCK_URL=stock, RAYTX_WALLETS_URL=wallets)
    (app, mode) = variant
    callers = Callers(int(program))
    path = app if ":" in app else f"app:{app}"
    join = partial(connect, own, app=f"benchmarks.network.{path}", in_process=mode == "process")
    with join() as client, psycopg.connect(own, autocommit=True) as log:
        shop = Shop(client, join, log, callers)
        serve(
            place=partial(callers.run, partial(shop.place, "order")),
            sell_out=partial(callers.sell_out, partial(shop.place, "sale")),
            wake=shop.wake,
            finish=shop.finish,
            pids=shop.pids,
            source=lambda: client.query("stock", "source").answer(),
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
