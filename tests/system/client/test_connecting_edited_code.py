"""A program that connects again after an edit runs the new code, or is warned."""

import importlib
import sys
from types import SimpleNamespace

import msgspec
import pytest

from polling import WAIT_S
from raytx import connect
from raytx.client import connecting

APP = """
from pydantic import BaseModel
from raytx import App, Flow
import edited_rates

class Nothing(BaseModel): ...

async def fee(tx, nothing: Nothing) -> int:
    return edited_rates.FEE

app = App(services=[], flows=[Flow(name="fee", input=Nothing, run=fee, services=[])])
"""


@pytest.fixture
def cell(tmp_path, monkeypatch):
    """Connects, after setting the fee in its file and reloading some modules."""
    (tmp_path / "edited_shop.py").write_text(APP)
    monkeypatch.syspath_prepend(tmp_path)

    def run(fee, *reloaded):
        (tmp_path / "edited_rates.py").write_text(f"FEE = {fee}")
        for name in reloaded:
            importlib.reload(sys.modules[f"edited_{name}"])
        app = importlib.import_module("edited_shop").app
        return connect(tmp_path / "data", app=app, in_process=True)

    yield run
    del sys.modules["edited_shop"], sys.modules["edited_rates"]


@pytest.mark.parametrize("is_closed", [False, True])
def test_old_code_runs_only_with_a_warning(cell, caplog, is_closed):
    with cell(1) as first:
        if is_closed:
            first.close()
        for reloaded, fee in ((), 1), (["shop"], 1), (["rates", "shop"], 250):
            caplog.clear()
            with cell(250, *reloaded) as client:
                assert client.submit("fee", {}).outcome(WAIT_S).value == fee
            assert ("edited_rates.py. To run the changed code" in caplog.text) == (fee == 1)


@pytest.mark.parametrize(("is_own", "is_reloaded"), [(True, True), (True, False), (False, True)])
def test_only_its_own_deployment_on_ray_is_reloaded(
    cell, tmp_path, monkeypatch, caplog, *, is_own, is_reloaded
):
    reloads = []
    monkeypatch.setattr(connecting, "_STARTED", {})
    monkeypatch.setattr(connecting, "reload_code", lambda place, warn: reloads.append(place))
    with cell(1) as client:
        record = msgspec.structs.replace(client.deployment.record, in_process=False)
        found = SimpleNamespace(record=record, place=client.deployment.place, owned=is_own, app=1)
        connecting.follow_edits(found, may_deploy=True)
        (tmp_path / "edited_rates.py").write_text("FEE = 250")
        found.owned = False
        found.app = 2 if is_reloaded else 1
        connecting.follow_edits(found, may_deploy=True)
    assert bool(reloads) == (is_own and is_reloaded) != ("`raytx reload" in caplog.text)
