"""raytx runs steps, and fills in inputs, only from a named module or from a program's own `App`."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from child_processes import ChildProcess
from forked_commands import run_command, run_program
from polling import WAIT_S

FLOWS = """
import os
from decimal import Decimal
from pydantic import BaseModel, Field, field_validator
from raytx import App, Call, Flow, Service, Tx

settings = {"region": "US"}

class Order(BaseModel):
    price: Decimal
    currency: str = os.environ.get("TILL_CURRENCY", "USD")
    region: str = Field(default_factory=lambda: settings["region"])

    @field_validator("price")
    @classmethod
    def in_cents(cls, price):
        return price.quantize(Decimal("0.01"))

class Cards(Service):
    name = "cards"
    provider = "fake"

    async def prepare_charge(self, call: Call, order: Order) -> str:
        return f"{order.price} {order.currency} {order.region} {self.provider}"
    commit_charge = None
    async def rollback_charge(self, call: Call, order: Order, result: str | None) -> None: ...

cards = Cards()

@Flow.define(services=[cards])
async def buy(tx: Tx, order: Order) -> str:
    return await tx.step(cards.prepare_charge, order)

app = App(flows=[buy])
"""
LIVE = """
from till_flows import app, cards, settings
cards.provider = "live"
settings["region"] = "EU"
"""
IN_EUROS = "import os\nos.environ['TILL_CURRENCY'] = 'EUR'\n"
HALF_UP = "import decimal\ndecimal.getcontext().rounding = decimal.ROUND_HALF_UP\n"
PROGRAM = """
import pickle, sys
from raytx import RaytxError, connect
{imports}

def buy(client):
    return client.submit("buy", dict(price="1.005")).outcome().value

try:
    with connect("data", {arguments}) as client:
        print({action}, flush=True)
        if sys.stdin.readline():
            print(buy(client), flush=True)
except RaytxError as error:
    print(error)
"""
OWN_LIVE = "from till_live import app"
OWN_BARE = "from till_flows import app"
RUN_OBJECT = "app=app, in_process=True"
RUN_LIVE = "app='till_live:app', in_process=True"
SOLD_LIVE = "1.00 USD EU live"
BOTH_PATHS = 'app="till_flows:app" or app="till_live:app"'


class Till:
    def __init__(self, folder):
        self.folder = folder
        self.write("till_flows.py", FLOWS)
        self.write("till_live.py", LIVE)
        self.write("order.json", '{"key": "o1", "input": {"price": "1"}}')

    def write(self, name, text):
        (self.folder / name).write_text(text)

    def run(self, imports, arguments, action="buy(client)"):
        program = PROGRAM.format(imports=imports, arguments=arguments, action=action)
        return output_of(run_program(program, cwd=self.folder))

    def command(self, *words):
        return " ".join(output_of(run_command(*words, "--data", "data", cwd=self.folder)).split())

    @contextmanager
    def running(self, imports, arguments, **variables):
        program = PROGRAM.format(imports=imports, arguments=arguments, action="'connected'")
        with ChildProcess(
            [sys.executable, "-c", program],
            cwd=self.folder,
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            assert process.stdout.readline() == "connected\n"
            yield process
            stop(process)


def output_of(ended):
    return (ended.stderr + ended.stdout).strip()


def stop(process):
    process.stdin.close()
    process.wait(WAIT_S)


@pytest.fixture
def till(tmp_path):
    return Till(tmp_path)


def test_an_object_cannot_start_ray(till):
    said = till.run(OWN_LIVE, "app=app")
    assert said.startswith("E_CONFIG")
    assert BOTH_PATHS in said
    assert not (till.folder / "data" / "deployment.json").exists()


def test_after_an_object_a_start_needs_a_path_or_the_same_modules(till):
    assert till.run(OWN_LIVE, RUN_OBJECT) == SOLD_LIVE
    for imports, arguments in (("", ""), ("", "in_process=True"), (OWN_BARE, RUN_OBJECT)):
        assert BOTH_PATHS in till.run(imports, arguments)
    inline = "from till_flows import App, buy as flow", "app=App(flows=[flow]), in_process=True"
    assert BOTH_PATHS in till.run(*inline)
    for words in (["up"], ["up", "--in-process"], ["serve"], ["load"]):
        assert "--app till_flows:app or --app till_live:app" in till.command(*words)
    assert till.run(OWN_LIVE, RUN_OBJECT) == SOLD_LIVE


def test_a_named_module_stays_until_another_one_is_named(till):
    assert till.run("", RUN_LIVE) == SOLD_LIVE
    assert till.run("", "in_process=True") == SOLD_LIVE
    assert 'app="till_live:app"' in till.run(OWN_BARE, RUN_OBJECT)
    assert till.run("", "app='till_flows:app', in_process=True") == "1.00 USD US fake"
    assert till.run(OWN_BARE, RUN_OBJECT) == "1.00 USD US fake"


def test_an_object_fills_in_the_inputs_of_clients_that_name_no_app(till):
    start = "client.lookup(transaction=client.start('buy', dict(price='1'), key='k').answer())"
    in_task = "buy(pickle.loads(pickle.dumps(client)))"
    with till.running(OWN_LIVE, RUN_OBJECT):
        for action in ("buy(client)", f"{start}.outcome().value", in_task):
            assert till.run("", "start=False", action) == SOLD_LIVE
        assert till.run("", "start=False, lazy=True") == SOLD_LIVE
        assert till.run(OWN_BARE, "start=False") == SOLD_LIVE
        for action in ("buy(client)", in_task):
            assert till.run("", "app='till_live:app', start=False", action) == SOLD_LIVE


def test_a_command_needs_the_app_of_an_object_only_to_submit(till):
    with till.running(OWN_LIVE, RUN_OBJECT):
        for command in ("submit", "start"):
            assert "--app till_flows:app or --app till_live:app" in till.command(
                command, "order.json"
            )
        assert "COMMITTED" in till.command("submit", "order.json", "--app", "till_live:app").upper()
        assert "1.00 USD EU live" in till.command("show", "o1")
        till.write("pyproject.toml", '[tool.raytx]\napp = "till_live:app"\n')
        assert '"started": 1' in till.command("start", "order.json", "--json")


@pytest.mark.parametrize("server", [(OWN_LIVE, RUN_OBJECT), ("", RUN_LIVE)], ids=["object", "path"])
def test_a_client_whose_own_app_has_other_defaults_is_refused(till, server):
    till.write("till_live.py", IN_EUROS + LIVE)
    with till.running(*server):
        said = till.run(OWN_BARE, "app=app, start=False")
        assert "buy.currency" in said
        assert 'pass app="till_live:app"' in said
        assert till.run(OWN_LIVE, "app=app, start=False") == "1.00 EUR EU live"


def test_a_client_may_have_a_field_that_the_deployment_lacks(till):
    with till.running("", RUN_LIVE):
        till.write(
            "till_flows.py",
            FLOWS.replace("Decimal\n    curr", "Decimal\n    gift: str = ''\n    curr"),
        )
        assert till.run(OWN_BARE, "app=app, start=False").endswith("1.00 USD US live")


def test_the_rounding_of_a_module_is_never_lost(till):
    till.write("till_live.py", LIVE + HALF_UP)
    assert BOTH_PATHS in till.run(OWN_LIVE, RUN_OBJECT)
    with till.running("", RUN_LIVE):
        assert till.run(OWN_BARE, "app=app, start=False") == "1.01 USD US live"


@pytest.mark.parametrize(
    ("worker", "expected"),
    [
        ((OWN_LIVE, "app=app"), SOLD_LIVE),
        (("", "app='till_live:app'"), SOLD_LIVE),
        ((OWN_BARE, "app=app"), "cannot run it"),
    ],
)
def test_a_worker_takes_over_only_with_the_same_modules(till, worker, expected):
    with (
        till.running(OWN_LIVE, RUN_OBJECT) as server,
        till.running(*worker, RAYTX_IN_PROCESS="1") as standby,
    ):
        stop(server)
        print("buy", file=standby.stdin, flush=True)
        assert expected in standby.stdout.readline()
    assert "fake" not in till.run(OWN_BARE, RUN_OBJECT)
