"""A deployment neither takes over nor depends on what belongs to the program that runs it."""

from __future__ import annotations

import json
import logging
import sys
import threading
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import watchfiles
from loguru import logger
from pydantic import BaseModel

from polling import WAIT_S
from raytx import App, DefiniteError, Flow, SerializableService, State, Tx, connect
from system.deploy.in_process.inn import Nothing, Stay, app, book, hooks, run_script

FORKS = "import warnings\nwarnings.filterwarnings('ignore', '.*fork', DeprecationWarning)\n"
TILL = """
import decimal
from decimal import Decimal
from pydantic import BaseModel, field_validator
from raytx import App, Flow, SerializableService, State, Tx
{before}

def cents():
    return "".join(str(Decimal(one).quantize(Decimal("0.01")))[-1] for one in ("2.665", "2.675"))

class Seen(BaseModel):
    seen: str = ""

class Checked(Seen):
    @field_validator("seen")
    @classmethod
    def look(cls, seen):
        return seen or cents()

class Till(SerializableService):
    name = "till"

    def transact_look(self, state: State, request: Seen) -> Seen:
        return Seen(seen=cents())

async def look(tx: Tx, given: Checked) -> str:
    return " ".join({{given.seen, cents(), (await tx.step(till.transact_look, Seen())).seen}})

till = Till()
app = App([till], [Flow(name="look", input=Checked, run=look, services=[till])])
{after}
"""
HALF_UP = "decimal.getcontext().rounding = decimal.ROUND_HALF_UP"
# The last digits of 2.665 and 2.675 in cents.
EVEN = "68"
UP = "78"
DOWN = "67"
LOOK = """
import decimal
def look(client):
    return client.submit("look", {"seen": ""}).outcome(60).value
"""


def write_tills(folder: Path) -> None:
    (folder / "money.py").write_text(f"import decimal\n{HALF_UP}")
    for name, before, after in (
        ("plain", "", ""),
        ("shop", "import money", ""),
        ("kiosk", "import money", ""),
        ("late", "", HALF_UP),
    ):
        (folder / f"{name}.py").write_text(TILL.format(before=before, after=after))


def test_the_program_keeps_the_event_loop_that_asyncio_gives_it(tmp_path: Path) -> None:
    program = """
import asyncio, warnings
warnings.simplefilter("ignore", DeprecationWarning)
class Desk(Service):
    def __init__(self):
        self.name, self.loop = "desk", asyncio.get_event_loop()
        super().__init__()
    async def perform_ring(self, call: Call, request: Stay) -> Stay: ...
def own_loop():
    try:
        return asyncio.get_event_loop()
    except RuntimeError:
        return asyncio.new_event_loop()
async def stay(client):
    return (await client.submit("stay", {"room": "R2"})).value
desk = Desk()
if not os.fork():
    os._exit(own_loop() is Desk().loop)
loop = own_loop()
with connect("data", app=app, in_process=True) as client:
    book(client, "R1")
    print(os.wait()[1], loop is desk.loop, loop.run_until_complete(stay(client)))
    loop.close()
    print(book(client, "R3").value)
"""
    assert run_script(tmp_path, program).stdout == "0 False R2\nR3\n"


def test_each_app_has_the_decimal_context_of_its_own_import(tmp_path: Path) -> None:
    write_tills(tmp_path)
    program = """
names = ("shop", "plain", "kiosk")
clients = [connect(f"{name}-data", app=f"{name}:app", in_process=True) for name in names]
print(decimal.getcontext().rounding)
decimal.DefaultContext.rounding = decimal.ROUND_DOWN
print(*map(look, clients))
"""
    assert run_script(tmp_path, LOOK + program).stdout == f"ROUND_HALF_EVEN\n{UP} {EVEN} {UP}\n"


def test_the_programs_decimal_settings_do_not_reach_an_imported_app(tmp_path: Path) -> None:
    write_tills(tmp_path)
    program = """
decimal.getcontext().prec = 2
import late, plain
decimal.getcontext().rounding = decimal.ROUND_DOWN
for module in (late, plain):
    with connect(f"{module.__name__}-data", app=module.app, in_process=True) as client:
        print(look(client), decimal.getcontext().prec)
"""
    assert run_script(tmp_path, LOOK + program).stdout == f"{UP} 2\n{EVEN} 2\n"


def test_an_app_without_a_module_keeps_the_context_of_its_definition(tmp_path: Path) -> None:
    source = TILL.format(before="decimal.getcontext().rounding = decimal.ROUND_DOWN", after=HALF_UP)
    program = f"{source}\nprint(look_at(connect('data', app=app, in_process=True)))"
    assert run_script(tmp_path, LOOK.replace("look(", "look_at(") + program).stdout == f"{DOWN}\n"


def fail(*_: object, **__: object) -> Any:
    raise LookupError("outside a request")


@pytest.mark.parametrize("part", ["filter", "handler", "record factory"])
def test_logging_that_raises_harms_no_transaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    hooks["flow"] = lambda: (hooks.clear(), 1 / 0)
    called = threading.Event()
    failing_parts = {
        "filter": (logging.getLogger("raytx"), "filters", [fail]),
        "handler": (
            logging.getLogger("raytx"),
            "handlers",
            [SimpleNamespace(level=0, handle=fail)],
        ),
        "record factory": (logging, "_logRecordFactory", fail),
    }
    owner, name, value = failing_parts[part]
    with monkeypatch.context() as patch:
        patch.setattr(owner, name, value)
        with connect(tmp_path, app=app, in_process=True) as client:
            assert book(client, "R1").code == "E_FLOW_FAILED"
            hooks["flow"] = called.wait
            handle = client.submit("stay", {"room": "R2"})
            handle.add_done_callback(lambda _: sys.exit())
            called.set()
            assert handle.outcome(WAIT_S).value == "R2"
            assert book(client, "R3").value == "R3"
    assert "flow_failed" in next(tmp_path.glob("logs/in-process-*")).read_text()


def test_a_flows_log_lines_have_its_id_and_no_secrets(tmp_path: Path) -> None:
    async def pay(tx: Tx, stay: Stay) -> None:
        try:
            int(stay.room)
        except ValueError:
            tx.log.exception("charging {card}", card=stay.room)

    lines: list[str] = []
    sink = logger.add(lines.append, format="{message} {extra}", diagnose=True)
    paying = App([], [Flow(name="stay", input=Stay, run=pay, services=[])])
    with connect(tmp_path, app=paying, in_process=True) as client:
        transaction = book(client, "tok_4242").transaction
    logger.remove(sink)
    events = map(json.loads, next(tmp_path.glob("logs/in-process-*")).read_text().splitlines())
    (event,) = (one for one in events if one["event"] == "log")
    assert event["message"] == "charging [redacted]"
    assert event["transaction"] == transaction
    assert lines[0].startswith(f"charging [redacted] transaction={transaction} error=ValueError")
    assert "tok_4242" not in f"{lines}{event}"


def test_a_fork_waits_for_the_running_handler_or_else_the_child_refuses(tmp_path: Path) -> None:
    program = """
import threading
from raytx import DefiniteError
from raytx.storage.sqlite import forks
def fork_during_handler(room, release):
    began, may_end = threading.Event(), threading.Event()
    hooks["book"] = lambda: (hooks.clear(), began.set(), may_end.wait())
    handle = client.submit("stay", {"room": room})
    began.wait()
    release(may_end)
    if not os.fork():
        try:
            print(len(client.transactions().answer(60)), may_end.is_set(), flush=True)
        except DefiniteError as error:
            print(error.code, "forked" in error.message, flush=True)
        os._exit(0)
    may_end.set()
    os.wait()
    print(handle.outcome(60).value, flush=True)
with connect("data", app=app, in_process=True) as client:
    forks.WAIT_S_MAX = 60
    fork_during_handler("R1", lambda may_end: threading.Timer(0.1, may_end.set).start())
    forks.WAIT_S_MAX = 0.01
    fork_during_handler("R2", lambda _: None)
"""
    assert run_script(tmp_path, FORKS + program).stdout == "1 True\nR1\nE_CONFIG True\nR2\n"


@pytest.mark.parametrize("in_process", [True, False])
@pytest.mark.parametrize("patcher", ["gevent.monkey", "eventlet.patcher"])
def test_green_threads_are_refused_before_anything_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, patcher: str, in_process: bool
) -> None:
    patched = SimpleNamespace(is_module_patched=bool, is_monkey_patched=bool)
    monkeypatch.setitem(sys.modules, patcher, patched)
    with pytest.raises(DefiniteError, match=patcher.partition(".")[0]) as refused:
        connect(tmp_path, app=app, in_process=in_process)
    assert refused.value.code == "E_CONFIG"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.skipif(sys.platform != "linux", reason="the order of events is inotify's")
def test_a_watcher_of_the_project_sees_only_the_developers_edits(tmp_path: Path) -> None:
    (tmp_path / "routes").mkdir()
    write_tills(tmp_path)
    start = "connect('data', app='plain:app', in_process=True).close()"
    run_script(tmp_path, start)
    seen: set[str] = set()
    steps = [
        lambda: run_script(tmp_path, start),
        lambda: (tmp_path / "plain.py").write_text(TILL.format(before="", after="SEATS = 2")),
        lambda: run_script(tmp_path, start),
        (tmp_path / "routes/last.py").touch,
    ]
    for changes in watchfiles.watch(
        tmp_path, watch_filter=None, yield_on_timeout=True, rust_timeout=100
    ):
        # The watcher may reach a folder of the project through a link in the copy.
        files = (Path(path).resolve() for _, path in changes if path.endswith(".py"))
        seen |= {str(file.relative_to(tmp_path)) for file in files}
        if steps:
            steps.pop(0)()
        elif "routes/last.py" in seen:
            break
    assert seen == {"program.py", "plain.py", "routes/last.py"}


class Times(BaseModel):
    by_time: dict[datetime, list[datetime]]


class Clock(SerializableService):
    name = "clock"

    def transact_read(self, state: State, request: Nothing) -> Times:
        east = datetime(2030, 1, 2, 3, 0, 0, 5, tzinfo=timezone(timedelta(hours=2)))
        return Times(by_time={datetime(2030, 1, 2, tzinfo=UTC): [east]})

    def query_read(self, state: State, request: Nothing) -> Times:
        return self.transact_read(state, request)


def test_plain_data_has_every_time_as_text(tmp_path: Path) -> None:
    async def read(tx: Tx, _: Nothing) -> Times:
        return await tx.step(clock.transact_read, Nothing())

    clock = Clock()
    reading = App([clock], [Flow(name="read", input=Nothing, run=read, services=[clock])])
    with connect(tmp_path, app=reading, in_process=True) as client:
        outcome = client.submit("read", {}).outcome(WAIT_S)
        found = [
            outcome.value,
            *outcome.results.values(),
            client.query("clock", "read").answer(),
            client.snapshot({"it": ("clock", "read")}).answer()["it"],
        ]
    assert (
        found == [{"by_time": {"2030-01-02T00:00:00Z": ["2030-01-02T03:00:00.000005+02:00"]}}] * 4
    )
