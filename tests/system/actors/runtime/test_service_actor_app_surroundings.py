"""App code sees the decimal context and the asyncio clients that its module set up."""

import asyncio
import decimal
import importlib
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from http.server import BaseHTTPRequestHandler, HTTPServer

import grpc
import msgspec
import pytest

from raytx.actors.runtime.process import ServiceProcess
from raytx.app_code import user_code
from raytx.application.app import load_app
from raytx.application.app_decimals import AppDecimals
from raytx.definitions.definition import Context as BuilderContext
from raytx.testing.benches import ServiceBench
from raytx.values.codec import decode_plain, encode_plain
from raytx.wire.messages import Command, Kind, QueryBundle, QueryReplyBundle, QueryRequest
from raytx.wire.records import encode
from unit.actors.runtime.actor_rig import rig_of, txn  # noqa: F401 - a fixture

ROUNDING = """
import decimal
from contextvars import ContextVar
from pydantic import BaseModel, field_validator
from raytx import App, Call, Saga, Service, State, Step

CUSTOMER = ContextVar("customer", default="nobody")
{before}

def look_and_meddle():
    seen = f"{{decimal.Decimal('2.665').quantize(decimal.Decimal('0.01'))}} {{CUSTOMER.get()}}"
    decimal.getcontext().rounding = decimal.ROUND_DOWN
    decimal.getcontext().prec = 1
    CUSTOMER.set("somebody")
    return seen

class Seen(BaseModel):
    seen: str = ""

class Rounded(BaseModel):
    amount: decimal.Decimal

    @field_validator("amount")
    @classmethod
    def in_cents(cls, amount):
        return amount.quantize(decimal.Decimal("0.01"))

class Purse(Service):
    name = "purse"

    def perform_look(self, state: State, request: Rounded) -> Seen:
        return Seen(seen=f"{{request.amount}} {{look_and_meddle()}}")

    async def perform_call(self, call: Call, request: Rounded) -> Seen:
        return self.perform_look(None, request)

    def query_look(self, state: State, request: Rounded) -> Seen:
        return self.perform_look(None, request)

    def prepare_hold(self, state: State, request: Seen) -> Seen: ...
    def commit_hold(self, state: State, request: Seen, result: Seen) -> None: ...
    def rollback_hold(self, state: State, request: Seen, result: Seen) -> None: ...

step = Step(name="hold", service="purse", request=lambda _: look_and_meddle(), compensation="undo")
saga = Saga(name="pay", input=Rounded, steps=[step], business_key=lambda _: look_and_meddle())
app = App([Purse()], [saga])
{after}
"""
SETTINGS = {
    "default": ("", "", "2.66"),
    "changed": ("decimal.getcontext().rounding = decimal.ROUND_HALF_UP", "", "2.67"),
    "replaced last": ("", "decimal.setcontext(decimal.Context(9, decimal.ROUND_HALF_UP))", "2.67"),
}
AMOUNT = encode_plain({"amount": "2.665"})

CLIENTS = """
import aiohttp, grpc
from pydantic import BaseModel
from raytx import App, Call, Service

class Text(BaseModel):
    text: str = ""

class Purse(Service):
    name = "purse"

    def __init__(self):
        direct = [("grpc.enable_http_proxy", 0)]
        self.channel = grpc.aio.insecure_channel("127.0.0.1:{port}", direct)
        self.session = aiohttp.ClientSession()
        super().__init__()

    async def perform_hold(self, call: Call, request: Text) -> Text:
        return Text(text=await self.channel.unary_unary("/bank.Bank/Hold")(b"", timeout=30))

    async def perform_fetch(self, call: Call, request: Text) -> Text:
        async with self.session.get(request.text) as response:
            return Text(text=await response.text())

    async def perform_close(self, call: Call, request: Text) -> Text:
        await self.channel.close()
        await self.session.close()
        return Text()

app = App([Purse()], [])
"""


@pytest.fixture
def write_app(tmp_path, monkeypatch):
    """Returns a function that writes a module, and returns the import path of its app."""
    monkeypatch.syspath_prepend(tmp_path)
    # This makes monkeypatch restore the value after the test.
    monkeypatch.setattr(user_code, "_app_decimal", None)
    monkeypatch.setattr(user_code, "_is_customised", False)
    monkeypatch.setattr(AppDecimals, "_was_any_changed", False)

    def write(source):
        (tmp_path / "surrounded.py").write_text(source)
        importlib.invalidate_caches()
        return "surrounded:app"

    yield write
    sys.modules.pop("surrounded", None)


@pytest.fixture(params=SETTINGS)
def rounding(request, write_app):
    """The import path of an app, and how it rounds 2.665."""
    before, after, rounded = SETTINGS[request.param]
    with decimal.localcontext():
        yield write_app(ROUNDING.format(before=before, after=after)), rounded


def perform(number, operation, request):
    return Command(
        txn(number), "pay", Kind.PERFORM, attempt=1, epoch=1, operation=operation, request=request
    )


async def test_every_handler_and_query_starts_with_the_modules_context_variables(rig_of, rounding):  # noqa: F811
    path, rounded = rounding
    # As in an actor, the thread that imports the app is not the one that runs the rounds
    rig = Context().run(rig_of, app_path=path, process=ServiceProcess)
    results = []
    # Run enough rounds that some run on the event loop and some in the writer's thread.
    for number in range(24):
        reply = await rig.one(perform(number, "look" if number % 4 else "call", AMOUNT))
        results.append(reply.result)
    queries = encode(QueryBundle(1, [QueryRequest(number, "look", AMOUNT) for number in (1, 2)]))
    answers = msgspec.msgpack.decode(await rig.host.query(queries), type=QueryReplyBundle)
    results += [reply.answer for reply in answers.replies]
    assert [decode_plain(one) for one in results] == [{"seen": f"{rounded} {rounded} nobody"}] * 26


@pytest.fixture
def with_clients(write_app):
    """The import path of an app with asyncio clients, and the URL that it fetches."""
    hold = {"Hold": grpc.unary_unary_rpc_method_handler(lambda *_: b"held")}
    with ThreadPoolExecutor(2) as pool, HTTPServer(("127.0.0.1", 0), Greeting) as web:
        bank = grpc.server(pool, [grpc.method_handlers_generic_handler("bank.Bank", hold)])
        port = bank.add_insecure_port("127.0.0.1:0")
        bank.start()
        pool.submit(web.serve_forever, 0.01)
        yield write_app(CLIENTS.format(port=port)), f"http://127.0.0.1:{web.server_port}/"
        web.shutdown()
        bank.stop(0).wait()


class Greeting(BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nhello")


async def test_clients_made_in_init_work_in_the_actor(rig_of, with_clients):  # noqa: F811
    path, url = with_clients
    rig = rig_of(app_path=path, process=ServiceProcess)
    replies = [
        await rig.one(perform(number, operation, encode_plain({"text": url})))
        for number, operation in enumerate(["hold", "fetch", "close"])
    ]
    assert [(one.message, decode_plain(one.result)) for one in replies] == [
        ("", {"text": text}) for text in ("held", "hello", "")
    ]


def test_clients_made_in_init_work_on_the_bench(with_clients):
    # Import the module normally, in a thread without an event loop.
    with ThreadPoolExecutor(1) as pool:
        module = pool.submit(importlib.import_module, "surrounded").result()
    bench = ServiceBench(module.app.services[0])
    texts = [
        bench.perform("one", operation, {"text": with_clients[1]}).text
        for operation in ("hold", "fetch", "close")
    ]
    assert texts == ["held", "hello", ""]


def test_a_module_may_ask_for_the_loop_in_any_thread(write_app):
    path = write_app(
        "import asyncio, raytx\nloop = asyncio.get_running_loop()\napp = raytx.App([], [])"
    )
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(load_app, path).result() is sys.modules["surrounded"].app
        with pytest.raises(RuntimeError, match="no running event loop"):
            pool.submit(asyncio.get_running_loop).result()


def test_builders_and_validators_start_with_the_modules_context_variables(rounding):
    path, rounded = rounding
    saga = Context().run(load_app, path).flow_named("pay")

    def submit_and_build():
        payload = saga.encode_input({"amount": "2.665"})
        given = saga.decode_input(AMOUNT)
        request = saga.steps[0].build(BuilderContext(txn(1), given, {}))
        return decode_plain(payload), str(given.amount), saga.business_key_of(given), request

    seen = f"{rounded} nobody"
    expected = ({"amount": rounded}, rounded, seen, encode_plain(seen))
    with ThreadPoolExecutor(1) as pool:
        assert [pool.submit(submit_and_build).result() for _ in range(2)] == [expected] * 2
    with decimal.localcontext(rounding=decimal.ROUND_FLOOR, prec=2) as callers:
        assert submit_and_build() == expected
        assert callers.rounding == decimal.ROUND_FLOOR
        assert callers.prec == 2
