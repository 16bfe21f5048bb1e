"""The shop without Ray: core, log and real stores of the services in one process."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raytx.actors.runtime.service_kinds import runner_of
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.shop import app as shop
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.engines import place_at
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import SCHEMA_VERSION, Command, OutcomeMessage, SubmitRequest

if TYPE_CHECKING:
    from pathlib import Path

    from raytx.application.app import App

START_MS = 1_700_000_000_000
RETENTION_MS = 7 * 24 * 3_600_000
ADDRESS = {"name": "A. Person", "street": "High Street 1", "city": "York", "country": "GB"}
BOOKS = {
    "stock": [{"sku": "85123A", "quantity": 100}],
    "accounts": [{"account": "c-1", "amount_minor": 100_000}],
}


class Shop:
    """A deployment without actors: its parts call each other directly.

    Args:
        path: the data directory, or a URL.
        app: the app to run.
        incarnation: the shard's incarnation; pass a different one after a restart.
    """

    def __init__(self, path: Path, app: App = shop, incarnation: str = "shard-a") -> None:
        self.path = path
        self.app = app
        self._incarnation = incarnation
        self.now_ms = START_MS
        self.retention = Retention()
        place = place_at(path)
        place.prepare()
        place.create_stores(app.by_service)
        self.log = LogStore(place.open_log("run"), "run", RETENTION_MS, clock=lambda: self.now_ms)
        self.stores = {name: Store(place.open_service(name, "run")) for name in app.by_service}
        self.runners = {
            service.name: runner_of(service, service.bound, self.stores[service.name])  # type: ignore[attr-defined]
            for service in app.services
        }
        self.core = Coordinator(
            {(saga.name, saga.version): saga for saga in app.flows},
            open_max=1_000,
            services=app.by_service,
            serializable=app.serializable,
        )
        self.outcomes: dict[str, OutcomeMessage] = {}
        self._numbers: dict[int, str] = {}
        self._sequence = 0
        self._closed = False
        everything = list(range(256))
        taken = self.log.take(
            TakeRequest(
                SCHEMA_VERSION,
                shard=0,
                incarnation=incarnation,
                partitions=everything,
                pid=1,
                deployment_run="run",
            ),
            self.now_ms,
        )
        self.run(
            self.core.take_partitions(
                dict(zip(everything, taken.epochs, strict=True)), taken.open, self.now_ms
            )
        )

    def submit(
        self, key: str, saga: str, data: dict[str, Any], *, until: str = ""
    ) -> OutcomeMessage | None:
        """Run a transaction to its end, or stop and drop its first command for `until`."""
        number = len(self._numbers)
        self._numbers[number] = key
        request = SubmitRequest(
            number, key, saga, self.app.flow_named(saga).encode_input(data), duration_ms=0
        )
        self.run(self.core.submit([(ReplyTo("client", number), request)], self.now_ms), lost=until)
        return self.outcomes.get(key)

    def run(self, effects: Effects, lost: str = "") -> None:
        waiting = [effects]
        while waiting:
            now = waiting.pop(0)
            self.now_ms += 1
            for waiter, outcome in now.outcomes:
                self.outcomes[self._numbers[waiter.number]] = outcome
            if now.records:
                waiting.append(self._append(now))
            waiting += [
                self._call(service, commands)
                for service, commands in now.commands.items()
                if service != lost
            ]

    def _append(self, effects: Effects) -> Effects:
        self._sequence += 1
        records = [
            EpochRecord(self.core.epochs[int(record.transaction[12:14], 16)], record)
            for record in effects.records
        ]
        reply = self.log.append(
            [
                AppendRequest(
                    SCHEMA_VERSION,
                    shard=0,
                    incarnation=self._incarnation,
                    sequence=self._sequence,
                    records=records,
                )
            ],
            self.now_ms,
        )[0]
        return self.core.appended(zip(effects.records, reply.results, strict=True), self.now_ms)

    def _call(self, service: str, commands: list[Command]) -> Effects:
        works = [Work(command, "shard-0") for command in commands]
        outcomes = self.runners[service].run(works, self.retention, self.now_ms)
        return self.core.receive(
            [one.reply for one in outcomes if one.reply is not None], self.now_ms
        )

    def close(self) -> None:
        if not self._closed:
            for owned in (self.log, *self.stores.values()):
                owned.close()  # type: ignore[attr-defined]
        self._closed = True


def order(number: int, quantity: int = 2) -> dict[str, Any]:
    return {
        "order_id": f"o-{number}",
        "customer": "c-1",
        "amount_minor": quantity * 150,
        "card_token": "tok_canary",
        "lines": [{"sku": "85123A", "quantity": quantity, "unit_price_minor": 150}],
        "address": ADDRESS,
        "email": "a@example.org",
    }
