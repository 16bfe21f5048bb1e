"""An error in an app's own code is reported by file and line, without an internal traceback."""

from __future__ import annotations

import asyncio
import http.client
import inspect
import json
import re
import socket
import sys
import urllib.request
from functools import partial

import httpx2
import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop
from raytx.actors.service import Call, Refused, Service, State
from raytx.application.app import App, load_app
from raytx.cli.main import cli
from raytx.definitions.definition import Context, Step, decode_plain, encode_plain
from raytx.definitions.saga import Saga
from raytx.definitions.settings import make_settings
from raytx.errors import DefiniteError, OutsideCall
from raytx.orchestrator.shard.actor import Shard, ShardSpec
from raytx.storage.data_directory import DataDirectory
from raytx.telemetry.event_log import newest_tracebacks
from raytx.testing import check_app
from raytx.testing.run_all import CheckPlan, run_all
from raytx.wire.messages import ClientBundle, Command, Kind, Status, SubmitRequest
from raytx.wire.records import Decided, encode
from unit.actors.runtime.actor_rig import ActorRig
from unit.console.site import begun, transaction_id, write_log
from unit.orchestrator.core.coordinator_bench import CoreBench
from unit.telemetry.recorded_log import RecordedLog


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
    return rf"{re.escape(__file__)}, line {first + len(lines) - 1}, in {function.__name__}: \w"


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
    assert "raytx/definitions/saga.py" not in notice.traceback.partition(builder.__name__)[0]


def test_a_request_that_is_not_plain_data_names_its_builder():
    effects = CoreBench(saga_of(fails_later)).begun()
    (decided,) = [record for record in effects.records if isinstance(record, Decided)]
    assert decided.message == (
        "step 'hold': its request builder returned a request that cannot be sent: TypeError: sku: "
        "a object is not plain data: use numbers, text, lists, maps or pydantic models "
        f"({__file__}, line {fails_later.__code__.co_firstlineno}, fails_later)"
    )


@pytest.fixture(autouse=True)
def short_contract_check(monkeypatch):
    """Shorten the contract check, since any request exposes these bugs."""
    shorter = partial(check_app, examples=2, cases=2)
    monkeypatch.setattr("raytx.testing.run_all.check_app", shorter)


@pytest.fixture(autouse=True)
def little_shrinking(monkeypatch):
    """A schedule's traceback does not depend on its length."""
    monkeypatch.setattr("raytx.testing.simulation.simulator._SHRINK_RUNS_MAX", 1)


def path_of(monkeypatch, app):
    monkeypatch.setattr(sys.modules[__name__], "app", app, raising=False)
    return f"{__name__}:app"


def error_of_test(monkeypatch, app):
    """Return the error of `raytx test` for an app."""
    with pytest.raises(DefiniteError) as caught:
        run_all(CheckPlan(path_of(monkeypatch, app), seeds=5, pairs=2))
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
    told = error_of_test(monkeypatch, app=App(services=[service()], flows=[definition()]))
    message, _, traceback = told.partition(RAISED)
    assert re.search(place_of(place), message)
    assert functions_in(traceback) == [place.__name__]


def rate_of(sku):
    return {"known": 1}[sku]


def price_of(request):
    return 2 * rate_of(request.sku)


async def a_missing_key(request):
    return price_of(request)


async def a_librarys_error(request):
    return json.loads(request.sku)


async def in_a_task_group(request):
    async with asyncio.TaskGroup() as group:
        group.create_task(a_missing_key(request))


async def in_a_thread(request):
    return await asyncio.to_thread(price_of, request)


async def raised_from_another(request):
    try:
        return price_of(request)
    except KeyError as error:
        raise LookupError("no price") from error


class Purse(Service):
    """Has every kind of handler; the named handler has a bug two calls deep."""

    name = "purse"

    def __init__(self, broken="", asks=a_missing_key):
        super().__init__()
        self.broken = broken
        self.asks = asks

    def prepare_hold(self, state: State, request: Order) -> Order:
        return price_of(request) if self.broken == "prepare_hold" else request

    def commit_hold(self, state: State, request: Order, result: Order) -> None:
        return price_of(request) if self.broken == "commit_hold" else None

    def rollback_hold(self, state: State, request: Order, result: Order) -> None:
        return price_of(request) if self.broken == "rollback_hold" else None

    def perform_note(self, state: State, request: Order) -> Order:
        return price_of(request) if self.broken == "perform_note" else request

    async def prepare_lend(self, call: Call, request: Order) -> Order:
        return price_of(request) if self.broken == "prepare_lend" else request

    async def commit_lend(self, call: Call, request: Order, result: Order) -> None:
        return price_of(request) if self.broken == "commit_lend" else None

    async def rollback_lend(self, call: Call, request: Order, result: Order | None) -> None:
        return price_of(request) if self.broken == "rollback_lend" else None

    async def perform_tell(self, call: Call, request: Order) -> Order:
        return price_of(request) if self.broken == "perform_tell" else request

    async def ask_pay(self, request: Order) -> int:
        return await self.asks(request) if self.broken == "ask_pay" else 1

    def prepare_pay(self, state: State, request: Order, answer: int) -> Order:
        return request

    def commit_pay(self, state: State, request: Order, result: Order) -> None: ...

    def rollback_pay(self, state: State, request: Order, result: Order) -> None: ...


def app_of(purse, builder=buys, **more):
    steps = [
        *(
            Step(name=name, service="purse", request=builder, compensation="undo")
            for name in ("hold", "lend", "pay")
        ),
        *(
            Step(name=name, service="purse", request=buys, after_commit=True)
            for name in ("note", "tell")
        ),
    ]
    saga = Saga(
        name="sample", input=Order, steps=steps, example=lambda number: {"sku": f"s{number}"}
    )
    return App(services=[purse], flows=[saga], **more)


RAISED = "\nthe app's code raised:\n"
TO_RATE = ["price_of", "rate_of"]
HANDLERS = [
    *(f"{part}_{name}" for name in ("hold", "lend") for part in ("prepare", "commit", "rollback")),
    "perform_note",
    "perform_tell",
]
# Each case has the buggy method, the function that `ask_pay` calls, the functions in the traceback,
# and the exception.
BUGS = [
    *(pytest.param(name, None, [name, *TO_RATE], "KeyError", id=name) for name in HANDLERS),
    *(
        pytest.param("ask_pay", asks, functions, error, id=asks.__name__)
        for asks, functions, error in [
            (a_missing_key, ["ask_pay", "a_missing_key", *TO_RATE], "KeyError"),
            (a_librarys_error, ["ask_pay", "a_librarys_error"], "JSONDecodeError"),
            (in_a_task_group, ["a_missing_key", *TO_RATE], "KeyError"),
            (in_a_thread, ["ask_pay", "in_a_thread", *TO_RATE], "KeyError"),
            (
                raised_from_another,
                ["raised_from_another", *TO_RATE, "ask_pay", "raised_from_another"],
                "LookupError",
            ),
        ]
    ),
]


def functions_in(traceback):
    """Return this file's functions in a traceback, which must start here and omit raytx."""
    assert traceback.startswith(f'  File "{__file__}"')
    assert not re.search(r'File "[^"]*(?<!/tests/system)/(actors/runtime|orchestrator)/', traceback)
    return re.findall(rf'File "{re.escape(__file__)}", line \d+, in (\w+)', traceback)


async def failing_reply(app_path, data, operation, kinds):
    """Send messages of the first transaction to the service's actor; return the last reply."""
    write_log(DataDirectory(data), [begun(0, "sample")])
    rig = ActorRig(data, app_path, ServiceProcess)
    try:
        for kind in kinds:
            request = encode_plain(Order()) if kind in (Kind.PREPARE, Kind.PERFORM) else b""
            command = Command(
                transaction_id(0),
                operation,
                kind,
                attempt=1,
                epoch=1,
                operation=operation,
                request=request,
            )
            reply = await rig.one(command)
    finally:
        await rig.host.close()
    assert reply.status == Status.ERROR
    assert reply.code == "E_SERVICE_ERROR"
    return reply


def logged_failures(data):
    (path,) = set(data.glob("logs/*.jsonl")) - set(data.glob("logs/traffic.*"))
    events = map(json.loads, path.read_text().splitlines())
    return [event for event in events if "traceback" in event]


MESSAGES = {
    "ask": [Kind.PREPARE],
    "prepare": [Kind.PREPARE],
    "commit": [Kind.PREPARE, Kind.COMMIT],
    "rollback": [Kind.PREPARE, Kind.ROLLBACK],
    "perform": [Kind.PERFORM],
}


@pytest.mark.parametrize(("broken", "asks", "functions", "error"), BUGS)
async def test_a_services_bug_appears_in_its_reply_the_log_and_raytx_show(
    monkeypatch, tmp_path, *, broken, asks, functions, error
):
    path = path_of(monkeypatch, app_of(Purse(broken, asks)))
    part, operation = broken.split("_")
    reply = await failing_reply(path, tmp_path, operation, MESSAGES[part])
    assert reply.message.startswith(f"{error}: ")
    assert re.search(place_of(globals()[functions[-1]]), reply.message)
    (event,) = logged_failures(tmp_path)
    assert event["message"] == reply.message
    assert functions_in(event["traceback"]) == functions
    shown = CliRunner().invoke(cli, ["show", reply.transaction, "--data", tmp_path, "--app", path])
    assert shown.stdout.endswith(f"step {operation}, attempt 1:\n{event['traceback']}\n")


async def test_a_bug_in_the_call_that_a_rollback_repeats_is_also_reported(monkeypatch, tmp_path):
    path = path_of(monkeypatch, app_of(Purse("ask_pay")))
    reply = await failing_reply(path, tmp_path, "pay", [Kind.PREPARE, Kind.ROLLBACK])
    assert re.search(place_of(rate_of), reply.message)
    _, event = logged_failures(tmp_path)
    assert functions_in(event["traceback"]) == ["ask_pay", "a_missing_key", *TO_RATE]


async def test_the_shard_logs_a_request_builders_traceback_for_show(monkeypatch, tmp_path):
    path = path_of(monkeypatch, app_of(Purse(), missing))
    shard = Shard(
        ShardSpec(
            index=0,
            shards=1,
            app=path,
            data_dir=str(tmp_path),
            deployment="test",
            run="run",
            settings=make_settings().pack(),
        )
    )
    # Replace the log before the shard's first task runs.
    shard._log = RecordedLog()
    try:
        submit = SubmitRequest(
            number=1, key="key", flow="sample", input=encode_plain(Order()), duration_ms=30_000
        )
        await shard.exchange(encode(ClientBundle(1, "client", [submit])))
    finally:
        shard._watchdog.close()
    transaction = logged_failures(tmp_path)[0]["transaction"]
    found = newest_tracebacks(tmp_path / "logs", transaction, 0)
    assert functions_in(found[0].text) == ["missing"]


def raytx_test(path, *options):
    return CliRunner().invoke(cli, ["test", path, "--seeds", "3", "--pairs", "0", *options])


@pytest.mark.parametrize(("broken", "asks", "functions", "error"), BUGS)
def test_raytx_test_ends_with_the_traceback_of_a_services_bug(
    monkeypatch, broken, asks, functions, error
):
    ended = raytx_test(path_of(monkeypatch, app_of(Purse(broken, asks))))
    assert ended.exit_code == 1
    report, traceback = ended.stdout.split(RAISED)
    assert functions_in(traceback) == functions
    assert traceback.splitlines()[-1].startswith(f"{error}: ")
    assert "\nsweep " not in report


OPENING = [("sample", {})]


@pytest.mark.parametrize(
    ("make", "only", "exit_code", "first"),
    [
        (lambda: app_of(Purse("commit_hold")), "sweep", 1, "commit_hold"),
        (lambda: app_of(Purse("perform_tell")), "simulator", 1, "perform_tell"),
        (lambda: app_of(Purse("prepare_hold"), opening=OPENING), "contract", 2, "prepare_hold"),
        (lambda: app_of(Purse("commit_hold"), opening=OPENING), "sweep", 2, "commit_hold"),
        (lambda: app_of(Purse(), missing, opening=OPENING), "simulator", 2, "missing"),
    ],
)
def test_every_phase_of_raytx_test_prints_the_traceback_at_the_end(
    monkeypatch, make, only, exit_code, first
):
    ended = raytx_test(path_of(monkeypatch, make()), "--only", only)
    assert ended.exit_code == exit_code
    _, traceback = (ended.stderr if exit_code == 2 else ended.stdout).split(RAISED)
    assert functions_in(traceback)[0] == first


def test_a_test_that_passes_although_every_order_aborts_prints_no_traceback(monkeypatch):
    ended = raytx_test(path_of(monkeypatch, app_of(Purse(), missing)), "--only", "simulator")
    assert (ended.exit_code, RAISED in ended.stdout) == (0, False)
    assert "note: the app's code raised " in ended.stdout
    assert "has committed" in ended.stderr


def test_the_json_of_raytx_test_has_the_traceback(monkeypatch):
    ended = raytx_test(path_of(monkeypatch, app_of(Purse("rollback_hold"))), "--json")
    (traceback,) = json.loads(ended.stdout)["tracebacks"]
    assert functions_in(traceback) == ["rollback_hold", *TO_RATE]


audited = App(services=[Audited()], flows=[saga_of(buys)])


def test_a_traceback_comes_back_from_a_worker():
    ended = raytx_test(f"{__name__}:audited", "--only", "simulator", "--workers", "2")
    assert functions_in(ended.stderr.partition(RAISED)[2]) == ["audit"]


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
    """A port that refuses connections and that no other program can take."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


@pytest.mark.parametrize("call", CALLS)
def test_an_external_call_is_blocked_in_simulated_time(monkeypatch, call, port):
    loop = VirtualTimeLoop()
    with pytest.raises((OutsideCall, BaseExceptionGroup)):
        loop.finish(call(port))
    loop.close()

    class Asking(Shop):
        async def ask_hold(self, request: Order) -> str:
            return await call(port)

        def prepare_hold(self, state: State, request: Order, answer: str) -> Order | Refused:
            return request

    told = error_of_test(monkeypatch, app=App(services=[Asking()], flows=[saga_of(buys)]))
    assert "time is simulated here and external calls are blocked: create a test app" in told
    assert f"in {call.__name__}" in told
    assert RAISED not in told


def test_sockets_work_again_after_a_simulation():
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
def test_an_import_error_in_the_app_is_reported_with_its_line(tmp_path, monkeypatch, text, told):
    (tmp_path / "broken_app.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    for load in (load_app, lambda path: run_all(CheckPlan(path))):
        monkeypatch.delitem(sys.modules, "broken_app", raising=False)
        with pytest.raises(DefiniteError, match="E_CONFIG") as caught:
            load("broken_app:app")
        assert "fails when it is imported" in caught.value.message
        assert told in caught.value.message


@pytest.mark.parametrize("path", ["nowhere_at_all:app", "json:app", "json", ":app"])
def test_the_error_for_a_missing_app_explains_how_to_specify_the_app(path):
    with pytest.raises(DefiniteError, match=r"write package\.module:"):
        load_app(path)


def test_a_failing_business_key_names_its_line():
    with pytest.raises(DefiniteError, match=place_of(fails)):
        saga_of(buys, business_key=fails).encode_input({})


def test_a_builder_needs_only_the_context():
    request = saga_of(buys).steps[0].build(Context("0" * 32, Order(), {}))
    assert decode_plain(request) == {"sku": "a"}
