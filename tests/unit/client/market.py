"""An app with a flow, and a real `Client` of it in a simulated cluster without faults."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec
from pydantic import BaseModel, Field, SecretStr

from raytx import Abort, App, Event, Flow, Refused, Saga, Service, Settings, State, Step, Tx
from raytx.client import client as client_module
from raytx.client.client import Client
from raytx.client.connection import Connection
from raytx.client.handle import Pending
from raytx.client.open_clients import CLIENTS
from raytx.errors import IndefiniteError
from raytx.rpc.transport import service_actor, shard_actor
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.processes.process import Ports
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.stores.storage import empty_journals
from raytx.values.json_styles import NO_STYLES
from raytx.wire.messages import ClientBundle
from unit.client.deployments import deployment_with

DAY_MS = 24 * 3_600_000


class Change(BaseModel):
    account: str = "ann"
    amount: int = 1


class Account(BaseModel):
    account: str = "ann"


class Balance(BaseModel):
    balance: int


class Receipt(BaseModel):
    pay_at: str = Field(serialization_alias="payAt")
    card_token: str = "tok_1"


class Access(BaseModel):
    access_code: SecretStr = Field(serialization_alias="accessCode")


class Wallet(Service):
    def prepare_add(self, state: State, request: Change) -> Receipt | Refused:
        state[request.account] = state.get(request.account, 0) + request.amount
        return Receipt(pay_at=f"https://pay.example/{request.account}")

    def commit_add(self, state: State, request: Change, result: Receipt) -> None: ...

    def rollback_add(self, state: State, request: Change, result: Receipt) -> None:
        state[request.account] -= request.amount

    def query_access(self, state: State, request: Account) -> Access:
        return Access(access_code=SecretStr("1234"))

    def query_balance(self, state: State, request: Account) -> Balance | Refused:
        if request.account == "secret":
            return Refused("PRIVATE", "nobody may see it")
        return Balance(balance=state.get(request.account, 0))


class Verdict(BaseModel):
    approved: bool = Field(alias="isApproved")
    fee: Decimal = Decimal(0)


class Order(BaseModel):
    amount: int = 1
    reviews: int = 1


class Placed(BaseModel):
    total_fee: Decimal = Field(serialization_alias="totalFee")


class North(Wallet):
    name = "north"


class South(Wallet):
    name = "south"


north = North()
south = South()
approval = Event("approval", Verdict)


async def place(tx: Tx, order: Order) -> Placed:
    await tx.step(north.prepare_add, Change(amount=order.amount), name="pay")
    fee = Decimal(0)
    for review in range(order.reviews):
        verdict = await tx.wait(approval, timeout=timedelta(days=30), item=str(review or ""))
        if not verdict.approved:
            raise Abort("REJECTED", "the reviewer said no")
        fee += verdict.fee
    return Placed(total_fee=fee)


place_order = Flow(name="place", input=Order, run=place, events=[approval], services=[north])
transfer = Saga(
    name="transfer",
    input=Change,
    steps=[
        Step(
            name=service,
            service=service,
            operation="add",
            request=lambda context, sign=sign: Change(amount=sign * context.input.amount),  # type: ignore[misc]
            compensation="subtract the amount",
        )
        for service, sign in (("north", -1), ("south", 1))
    ],
)
app = App(services=[north, south], flows=[transfer, place_order])
YES = Verdict(isApproved=True)
NO = Verdict(isApproved=False)


class Market:
    """Simulated time passes only in `wait` and `run`.

    Attributes:
        sent: how many requests of each kind the client has sent to the shards.
        cut: the methods, such as ("service-north", "query"), that the client cannot reach.
    """

    def __init__(self, cluster: SimulatedCluster, place: Any = None, **more: Any) -> None:
        self.cluster = cluster
        self.sent = Counter[str]()
        self.cut = set[tuple[str, str]]()
        self.connection = Connection(
            cluster.shards,
            lambda shard: self._port(shard_actor(shard), "exchange"),
            service_port=lambda service: self._port(service_actor(service), "query"),
            position_port=self._port("log", "position"),
            loop=cluster.client.loop,
            name="market",
            **more,
        )
        deployment = deployment_with(
            app,
            place=place,
            settings=Settings(),
            record=SimpleNamespace(services=list(app.by_service), json_styles=NO_STYLES),
            input_shapes={},
            current_input_shapes=dict,
            check_may_submit=lambda: None,
        )
        with patch.object(client_module, "open_connection", lambda _: self.connection):
            self.client = Client(deployment)
        CLIENTS.discard(self.client)

    def run(self, duration_ms: int) -> None:
        process = self.cluster.client
        # Run the calls that the test has made on the client since the last run.
        self.cluster.run_as(process, process.loop.run, lambda: None)
        self.cluster.run_until(self.cluster.now_ms + duration_ms)

    def wait(self, handle: Pending[Any], limit_ms: int = 20_000) -> Any:
        """Run until the handle is done, and return its result."""
        until_ms = self.cluster.now_ms + limit_ms
        while not handle.done() and self.cluster.now_ms < until_ms:
            self.run(5)
        return handle.outcome(0) if hasattr(handle, "outcome") else handle.answer(0)  # type: ignore[attr-defined]

    def _port(self, actor: str, method: str) -> Any:
        port = Ports(self.cluster.client)(actor, method)

        async def call(payload: bytes) -> bytes:
            if (actor, method) in self.cut:
                raise IndefiniteError("E_UNREACHABLE", f"{actor} is cut off")
            if method == "exchange":
                bundle = msgspec.msgpack.decode(payload, type=ClientBundle)
                for kind in ("submits", "lookups", "signals"):
                    self.sent[kind] += len(getattr(bundle, kind))
            return await port.call(payload)

        return SimpleNamespace(call=call)


@contextmanager
def open_market(**more: Any) -> Iterator[Market]:
    options = Options(retention_ms=7 * DAY_MS)
    cluster = SimulatedCluster(empty_journals(app), options, SeededRandom(0))
    with closing(cluster.stores):
        cluster.start_all()
        cluster.run_until(20)
        yield Market(cluster, **more)
        cluster.stop()
