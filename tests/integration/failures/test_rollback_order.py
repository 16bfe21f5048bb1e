"""A GPU stays taken until its machine is deleted, and the operator's tools say so."""

import json
import shlex

import pytest
from typer.testing import CliRunner

from integration.rental_app import Rental, stop
from integration.set_ups import ON_RAY_AT_NIGHT, deployed
from integration.shop import kill_actors
from needs import on_postgres
from polling import WAIT_S, until
from raytx.cli.main import cli
from samples import sample

APP = "integration.rental_app:app"
WAITS = "its rollback waits for that of step machine at cloud, which "

pytestmark = pytest.mark.gate_on_postgres


def run(client, command):
    words = [*shlex.split(command), "--data", str(client.deployment.data_dir)]
    return CliRunner().invoke(cli, words, env={"COLUMNS": "500"}).output


def taken(client):
    return client.query("pool", "taken").answer(WAIT_S)


@pytest.mark.parametrize("set_up", ON_RAY_AT_NIGHT)
def test_a_parked_rollback_keeps_the_gpu_until_it_is_resolved(set_up, request, tmp_path):
    with deployed(APP, set_up, request) as client:
        rental = Rental(folder=str(tmp_path))
        assert client.submit("rent", rental, key="one").outcome(WAIT_S).code == "BOOT_FAILED"
        until(lambda: f"{WAITS}is parked" in run(client, "show one"))
        assert "1 waiting at pool, step gpu" in run(client, "status")
        assert f"{WAITS}is parked" in run(client, "status")
        assert "BOOT_FAILED, E_SERVICE_ERROR  cloud/machine" in run(client, "list")
        assert taken(client) == {"large": 1, "small": 0}

        # A machine that was never started keeps no GPU.
        unsent = Rental(folder=str(tmp_path), outage="before")
        assert not client.submit("rent", unsent, key="two").outcome(WAIT_S).committed
        until(lambda: taken(client), {"large": 1, "small": 0})

        run(client, "resolve one machine --reason deleted")
        until(lambda: taken(client), {"large": 0, "small": 0})
        assert WAITS not in run(client, "status")


@pytest.mark.parametrize(
    ("waits", "set_up"),
    [
        on_postgres(False, "in one process"),
        on_postgres(True, "in one process"),
        *(
            pytest.param(waits, "on Ray", marks=pytest.mark.needs_ray)
            for waits in sample([True], long=[False, True])
        ),
    ],
)
def test_a_fallback_goes_ahead_while_the_cloud_is_down(set_up, waits, request, tmp_path):
    with deployed(APP, set_up, request) as client:
        rental = Rental(folder=str(tmp_path), waits=waits)
        handle = client.submit("rent_any", rental, key="one")
        assert handle.waiting().answer(WAIT_S) if waits else handle.outcome(WAIT_S).committed
        until(lambda: WAITS in run(client, "show one") and WAITS in run(client, "status"))
        assert taken(client) == {"large": 1, "small": 1}
        if set_up == "on Ray":
            kill_actors(client, "shard-0")

        rental.books.switch_on("recovered")
        until(lambda: taken(client), {"large": 0, "small": 1})
        assert rental.books.rooms() == []
        until(lambda: "waiting: step gpu" not in run(client, "show one"))
        assert json.loads(run(client, "audit --json"))["ok"]
        if waits:
            client.signal(stop, True, key="one").answer(WAIT_S)
        assert handle.applied().answer(WAIT_S).committed
