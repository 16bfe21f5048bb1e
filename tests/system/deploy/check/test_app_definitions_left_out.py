"""A deploy names the services that an app no longer collects, and says how to keep them."""

import re

import pytest
from pydantic import BaseModel

from integration.user_programs import run, run_raytx
from manual import write_examples
from raytx import App, Flow, SerializableService, State, Subflow, Tx, connect

TOURS = """
from flexible import miles
from raytx import App
from trips import trip

app = App(flows=[trip], extra_services=[{extra}])
"""


class Visit(BaseModel):
    pass


class Report(SerializableService):
    name = "visits"

    def query_count(self, state: State) -> int:
        return state.get("count", 0)


class Visits(Report):
    def transact_count(self, state: State, request: Visit) -> None:
        state.add("count", 1)


@Flow.define(services=[Visits()])
async def visit(tx: Tx, request: Visit) -> None:
    await tx.step("visits.count", request)


@Flow.define(services=[Subflow(do=visit, undo=None)])
async def tour(tx: Tx, request: Visit) -> None: ...


@Flow.define(services=[])
async def idle(tx: Tx, request: Visit) -> None: ...


def test_a_service_that_is_left_out_is_reported_once_and_returns_with_its_data(tmp_path, caplog):
    with connect(tmp_path, app=App(flows=[tour]), in_process=True) as client:
        client.submit(visit, {}).applied().answer()
    for _ in range(2):
        connect(tmp_path, app=App(flows=[idle]), in_process=True).close()
    with connect(
        tmp_path, app=App(flows=[idle], extra_services=[Report()]), in_process=True
    ) as client:
        assert client.query("visits", "count").answer() == 1
    connect(tmp_path, app=App(services=[], flows=[idle]), in_process=True).close()
    assert re.findall(r"extra_services=\[(\w+)", caplog.text) == ["visits"]


@pytest.mark.needs_ray
def test_up_and_reload_report_it_until_the_service_is_back(tmp_path):
    def warns(*command, extra=""):
        (tmp_path / "tours.py").write_text(TOURS.format(extra=extra))
        return "extra_services=[miles]" in " ".join(run_raytx(tmp_path, *command, "--json"))

    write_examples(tmp_path)
    run(
        tmp_path,
        "-c",
        "import raytx; raytx.connect('raytx-data', app='flexible:app', in_process=True).close()",
    )
    try:
        assert warns("up", "--app", "tours:app", "--no-dashboard")
        assert not warns("reload", extra="miles")
        assert not warns("status", extra="miles")
        assert warns("reload", "--check")
    finally:
        warns("down")
