"""A standby continues a flow whose awaited `perform_` step had no answer at the takeover."""

import pytest

from integration.payouts_app import CONFIRMED, BankFolder, Payout
from polling import WAIT_S, until
from raytx import DefiniteError, connect
from replicas.programs import Replicas

APP = "integration.payouts_app:app"


def test_a_takeover_neither_repeats_the_payout_nor_lets_a_cancel_through(postgres_url, tmp_path):
    bank = BankFolder(tmp_path)
    bank.switch("garbled", on=True)
    with Replicas(tmp_path, postgres_url) as replicas:
        active = replicas.start(APP)
        with connect(postgres_url, app=APP, start=False, lazy=True) as client:
            # This flow waits after its payout, so the cancel finds it open, whenever it arrives.
            paid = client.submit("pay_and_confirm", Payout(folder=str(tmp_path)), key="p")
            until(bank.payouts, 1)
            standby = replicas.start(APP)
            until(lambda: "standing_by" in standby.output)
            cancel = client.cancel(key="p")
            active.process.kill()
            active.process.wait()
            bank.switch("garbled", on=False)
            with pytest.raises(DefiniteError, match=r"E_TOO_LATE.*step 'pay' has taken effect"):
                cancel.outcome(WAIT_S)
            client.signal(CONFIRMED, True, key="p").answer(WAIT_S)
            assert paid.outcome(WAIT_S).committed
    assert bank.payouts() == 1
