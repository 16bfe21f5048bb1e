"""Every app in the manual that needs no server passes all three parts of a strict `raytx test`."""

import json
import re
import shutil

import pytest

from forked_commands import run_program
from manual import EXAMPLES, FAKE_ORDERS, ROOT, write_examples
from samples import sample

_WITH_FAKES = """
from dataclasses import replace

import importlib
import delivering, ordering, queued_orders, revising
from raytx import App, Call, Service
from raytx.testing import with_fakes

FakeKitchen = importlib.import_module("test_ordering").FakeKitchen


class FakeRabbit(Service):
    name = "rabbit"

    async def perform_publish(self, call: Call, order: str) -> None: ...


def faked(flow, example, *fakes):
    return with_fakes(App(flows=[replace(flow, example=example)]), *fakes)


def order(n):
    return {"id": f"o{n}", "charge": {"card": "tok_1", "amount_minor": 5}}


food = with_fakes(ordering.app, FakeOrders(), FakeKitchen())
revisable = faked(revising.create_order, ordering.example, FakeOrders(), FakeKitchen())
delivery = faked(delivering.deliver, ordering.example, FakeOrders(), FakeKitchen())
queued = faked(queued_orders.order, order, FakeRabbit())
"""
# The tests of their pages give these apps their servers.
NEED_SERVERS = {"ordering", "points", "queued_orders", "web_stock", "two_databases"}
NEED_SERVERS |= {"warehouse", "orm_warehouse", "two_banks", "purchase", "books", "test_ordering"}
NEED_SERVERS |= {"sales", "selling", "substitutes", "kits", "checkout", "subscriptions", "moving"}
DEFINED = {name for name, text in EXAMPLES.items() if re.search(r"\napp = (App|with_f)", text)}
APPS = [
    f"{name}:app" for name in [*sorted(DEFINED - NEED_SERVERS), "marketplace", "divided_accounts"]
]
APPS += [f"faked:{name}" for name in ("food", "revisable", "delivery", "queued")]
# The time runs out after a fixed amount of work, so that a busy machine tests as much as any other.
_COMMAND = f"""
from functools import partial
from itertools import islice
from raytx.cli.main import cli
from raytx.testing import run_all

chunks = run_all._chunks
count = {sample(2, long=4)}
run_all._chunks = lambda plan, results: islice(chunks(plan, results), count * len(results.tested))
run_all._run_required = lambda plan, path, results: None
run_all.CHUNK = 1
run_all.check_app = partial(run_all.check_app, **{sample({"examples": 4, "cases": 4}, long={})})
cli()
"""


def write_apps(folder):
    write_examples(folder)
    (folder / "faked.py").write_text(FAKE_ORDERS + _WITH_FAKES)
    for example in (ROOT / "docs/examples").glob("*.py"):
        shutil.copy(example, folder)


@pytest.mark.parametrize("app", APPS)
def test_the_app_passes(app, tmp_path):
    write_apps(tmp_path)
    # With seed 0, the food order's schedule has ten minutes of faults, which take a minute to run.
    options = ["--strict", "--workers=1", "--json", f"--first-seed={sample(1, long=0)}"]
    ended = run_program(_COMMAND, "test", app, *options, cwd=tmp_path)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    told = json.loads(ended.stdout)
    assert told["contracts"]
    assert any("COMMITTED" in swept["outcomes"] for swept in told["sweeps"].values())
    for flow, swept in told["sweeps"].items():
        assert sum(swept["trials"].values()) > swept["trials"]["undisturbed"]
        assert told["simulator"][flow]["distinct_traces"]
