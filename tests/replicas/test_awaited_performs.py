"""A standby continues a flow whose awaited `perform_` step had no answer at the takeover."""

import pytest

from integration.payouts_app import BankFolder, Payout
from polling import WAIT_S, until
from raytx import connect
from replicas.programs import Replicas

APP = "integration.payouts_app:app"


@pytest.mark.slow
def test_a_takeover_neither_repeats_the_payout_nor_lets_a_cancel_through(postgres_url, tmp_path):
    bank = BankFolder(tmp_path)
    bank.switch("garbled", on=True)
    with Replicas(tmp_path, postgres_url) as replicas:
        active = replicas.start(APP)
        with connect(postgres_url, app=APP, start=False, lazy=True) as client:
            paid = client.submit("pay_out", Payout(folder=str(tmp_path)), key="p")
            until(bank.payouts, 1)
            standby = replicas.start(APP)
            until(lambda: "standing_by" in standby.output)
            cancel = client.cancel(key="p")
            active.process.kill()
            active.process.wait()
            bank.switch("garbled", on=False)
            assert paid.outcome(WAIT_S).committed
            assert cancel.outcome(WAIT_S).committed
    assert bank.payouts() == 1
