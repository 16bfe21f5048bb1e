"""A standby continues a flow whose awaited `perform_` step had no answer at the takeover."""

from contextlib import ExitStack
from itertools import count

import pytest

from integration.payouts_app import BankFolder, Payout
from manual import ROOT
from polling import WAIT_S, until
from raytx import connect
from raytx.loadgen.chaos.ray_cluster import free_port
from replicas.programs import Program

APP = "integration.payouts_app:app"


class Replicas(ExitStack):
    def __init__(self, folder, url):
        super().__init__()
        self.folder = folder
        self.numbers = count()
        self.variables = {"RAYTX_DATA": url, "PYTHONPATH": str(ROOT / "tests")}

    def start(self, app=APP):
        listen = f"127.0.0.1:{free_port('127.0.0.1')}"
        command = ["raytx.cli.main", "up", "--in-process", "--app", app, "--listen", listen]
        return Program(self, "replica", command, {})


@pytest.mark.slow
def test_a_takeover_neither_repeats_the_payout_nor_lets_a_cancel_through(postgres_url, tmp_path):
    bank = BankFolder(tmp_path)
    bank.switch("garbled", on=True)
    with Replicas(tmp_path, postgres_url) as replicas:
        active = replicas.start()
        with connect(postgres_url, app=APP, start=False, lazy=True) as client:
            paid = client.submit("pay_out", Payout(folder=str(tmp_path)), key="p")
            until(bank.payouts, 1)
            standby = replicas.start()
            until(lambda: "standing_by" in standby.output)
            cancel = client.cancel(key="p")
            active.process.kill()
            active.process.wait()
            bank.switch("garbled", on=False)
            assert paid.outcome(WAIT_S).committed
            assert cancel.outcome(WAIT_S).committed
    assert bank.payouts() == 1
