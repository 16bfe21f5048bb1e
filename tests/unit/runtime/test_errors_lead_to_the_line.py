"""An error in an app's own code is reported by file and line, without an internal traceback."""

from __future__ import annotations

import asyncio
import http.client
import inspect
import re
import socket
import sys
import urllib.request

import httpx2
import pytest
from pydantic import BaseModel

from raytx.actors.runtime.virtual_time_loop import VirtualTimeLoop
from raytx.actors.service import Refused, Service, State
from raytx.orchestrator.core.records import Decided
from raytx.orchestrator.core.saga import Context, Saga, Step
from raytx.orchestrator.errors import DefiniteError, OutsideCall
from raytx.orchestrator.runtime.app import App, load_app
from raytx.orchestrator.testing.run_all import Plan, run_all
from unit.core.coordinator_bench import CoreBench


class Order(BaseModel):
    sku: str = "a"


def misspelt(context):
    return {"sku": context.input.skew}


def missing(context):
    return {"sku": context.results["price"]}


def in_a_library(context):
    return {"sku": int(context.input.sku)}


BUILDERS = [misspelt, missing, in_a_library]


def place_of(function):
    lines, first = inspect.getsourcelines(function)
    return rf"{re.escape(__file__)}, line {first + len(lines) - 1}, in {function.__name__}: return "


def fails_later(_context):
    return {"sku": object()}


def saga_of(builder, name="sample", **more):
    more.setdefault("example", lambda number: {"sku": f"s{number}"})
    return Saga(
        name=name,
        input=Order,
        steps=[Step(name="hold", service="shop", request=builder, compensation="free")],
        **more,
    )


class Shop(Service):
    name = "shop"

    def prepare_hold(self, state: State, request: Order) -> Order | Refused:
        return request

    def commit_hold(self, state: State, request: Order, result: Order) -> None: ...

    def rollback_hold(self, state: State, request: Order, result: Order) -> None: ...


@pytest.mark.parametrize("builder", BUILDERS)
def test_a_request_builders_bug_is_in_the_outcome_and_in_the_log(builder):
    effects = CoreBench(saga_of(builder)).begun()
    (decided,) = [record for record in effects.records if isinstance(record, Decided)]
    assert decided.code == "E_BUILDER_FAILED"
    assert decided.message.startswith("step 'hold': its request builder raised ")
    assert re.search(place_of(builder), decided.message)
    (notice,) = [notice for notice in effects.log_events if notice.event == "builder_failed"]
    assert notice.message == decided.message
    assert f"in {builder.__name__}" in notice.traceback
    assert "orchestrator/core/saga.py" not in notice.traceback.partition(builder.__name__)[0]


def test_a_request_that_is_no_plain_data_names_its_builder():
    effects = CoreBench(saga_of(fails_later)).begun()
    (decided,) = [record for record in effects.records if isinstance(record, Decided)]
    assert decided.message == (
        "step 'hold': its request builder returned what cannot be sent: TypeError: "
        "a object is not plain data: use numbers, text, lists, maps or pydantic models "
        f"({__file__}, line {fails_later.__code__.co_firstlineno}, fails_later)"
    )


def error_of_test(monkeypatch, **members):
    """Return the error of `raytx test` for an app with these members."""
    for name, member in members.items():
        monkeypatch.setattr(sys.modules[__name__], name, member, raising=False)
    with pytest.raises(DefiniteError) as caught:
        run_all(Plan(f"{__name__}:app", seeds=5, pairs=2))
    return caught.value.message


def buys(context):
    return context.input


def fails(_number):
    return {}["example"]


class Audited(Shop):
    def audit(self, state, rows, *, purged=False):
        return {}["total"]


@pytest.mark.parametrize(
    ("service", "definition", "place"),
    [
        (Shop, lambda: saga_of(misspelt), misspelt),
        (Shop, lambda: saga_of(missing), missing),
        (Shop, lambda: saga_of(buys, example=fails), fails),
        (Audited, lambda: saga_of(buys), Audited.audit),
    ],
)
def test_raytx_test_names_the_line(monkeypatch, service, definition, place):
    assert re.search(
        place_of(place),
        error_of_test(monkeypatch, app=App(services=[service()], sagas=[definition()])),
    )


async def by_asyncio(port):
    async with asyncio.timeout(1):
        await asyncio.open_connection("127.0.0.1", port)


async def by_a_blocking_library(port):
    urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=1)  # noqa: ASYNC210


async def by_http_client(port):
    await asyncio.to_thread(http.client.HTTPConnection("127.0.0.1", port, timeout=1).connect)


async def by_a_datagram(port):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.sendto(b"x", ("127.0.0.1", port))


async def by_a_unix_socket(port):
    await asyncio.open_unix_connection("/nowhere")


async def by_its_name(port):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.get_running_loop().getaddrinfo("localhost", port))
    except Exception:  # noqa: BLE001 - as a careful author writes it
        return "no"


async def by_a_task_of_a_library(port):
    async with httpx2.AsyncClient(trust_env=False) as client:
        await client.get(f"http://127.0.0.1:{port}/")


CALLS = [
    by_a_task_of_a_library,
    by_asyncio,
    by_a_blocking_library,
    by_http_client,
    by_a_datagram,
    by_a_unix_socket,
    by_its_name,
]


@pytest.fixture
def port():
    """One that refuses connections, and that no other program can have."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


@pytest.mark.parametrize("call", CALLS)
def test_a_call_outside_is_stopped_where_time_is_simulated(monkeypatch, call, port):
    loop = VirtualTimeLoop()
    with pytest.raises((OutsideCall, BaseExceptionGroup)):
        loop.finish(call(port))
    loop.close()

    class Asking(Shop):
        async def ask_hold(self, request: Order) -> str:
            return await call(port)

        def prepare_hold(self, state: State, request: Order, answer: str) -> Order | Refused:
            return request

    told = error_of_test(monkeypatch, app=App(services=[Asking()], sagas=[saga_of(buys)]))
    assert (
        "time is simulated here and nothing outside is called: give the service a stand-in" in told
    )
    assert f"in {call.__name__}" in told


def test_sockets_work_again_afterwards():
    loop = VirtualTimeLoop()
    assert loop.finish(asyncio.sleep(1_000, "later")) == "later"
    loop.close()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        assert client.getpeername() == server.getsockname()


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("import nowhere_at_all", "line 1, in <module>: import nowhere_at_all"),
        ("x = (", "was never closed (broken_app.py, line 1)"),
        ("app = undefined", "NameError"),
        ("app = int('x')", "invalid literal"),
        ("app = {}['x']", "KeyError: 'x'"),
    ],
)
def test_an_app_that_fails_when_it_is_imported_names_the_line(tmp_path, monkeypatch, text, told):
    (tmp_path / "broken_app.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    for load in (load_app, lambda path: run_all(Plan(path))):
        monkeypatch.delitem(sys.modules, "broken_app", raising=False)
        with pytest.raises(DefiniteError, match="E_CONFIG") as caught:
            load("broken_app:app")
        assert "fails when it is imported" in caught.value.message
        assert told in caught.value.message


@pytest.mark.parametrize("path", ["nowhere_at_all:app", "json:app", "json", ":app"])
def test_an_app_that_is_not_there_is_told_how_to_be_named(path):
    with pytest.raises(DefiniteError, match=r"write package\.module:"):
        load_app(path)


def test_a_business_key_tells_its_line():
    with pytest.raises(DefiniteError, match=place_of(fails)):
        saga_of(buys, business_key=fails).encode_input({})


def test_the_context_is_all_that_a_builder_gets():
    assert saga_of(buys).steps[0].build(Context("0" * 32, Order(), {})) == b"\x81\xa3sku\xa1a"
