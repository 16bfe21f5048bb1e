"""A key whose transaction has expired is refused through every interface."""

import time
from datetime import UTC, datetime

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    DefiniteError,
    Event,
    Flow,
    Service,
    TransactionQuery,
    Tx,
    connect,
)
from raytx.cli.main import cli

SPENT = "E_KEY_SPENT"
paid = []


class Refund(BaseModel):
    cents: int = 1


class Payouts(Service):
    name = "payouts"

    async def perform_pay(self, call: Call, cents: int) -> None:
        paid.append(cents)


payouts = Payouts()
approved = Event("approved", bool)


@Flow.define(services=[payouts], events=[approved])
async def refund(tx: Tx, request: Refund) -> None:
    if request.cents < 0:
        raise Abort("NEGATIVE")
    tx.after_commit(payouts.perform_pay, request.cents)


@Flow.define(services=[])
async def refund_later(tx: Tx, request: Refund) -> None:
    tx.start(refund, request, key="paid")


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """A deployment whose first two transactions have expired."""
    ahead_ns = [0]
    real_ns = time.clock_gettime_ns

    def clock_ns(clock):
        return real_ns(clock) + (ahead_ns[0] if clock == time.CLOCK_BOOTTIME else 0)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "clock_gettime_ns", clock_ns)
        patch.setattr(time, "time_ns", lambda: real_ns(time.CLOCK_REALTIME) + ahead_ns[0])
        patch.setattr("raytx.orchestrator.transaction_log.actor.PURGE_EVERY_S", 0.05)
        data = tmp_path_factory.mktemp("spent") / "data"
        with connect(data, app=App(flows=[refund, refund_later]), in_process=True) as client:
            for key, cents in ("paid", 1_500), ("refused", -1):
                client.submit(refund, Refund(cents=cents), key=key).applied().answer(WAIT_S)

            def let_a_week_pass():
                ahead_ns[0] += 8 * 86_400 * 10**9
                return client.transactions(TransactionQuery()).answer(WAIT_S)

            until(let_a_week_pass, [])
            yield client


@pytest.mark.parametrize(
    "request_it",
    [
        lambda client: client.submit(refund, Refund(cents=1_500), key="paid").outcome(WAIT_S),
        lambda client: client.submit(refund, Refund(cents=7), key="paid").outcome(WAIT_S),
        lambda client: client.start(refund, Refund(cents=1_500), key="paid").answer(WAIT_S),
        lambda client: client.lookup(key="paid").outcome(WAIT_S),
        lambda client: client.cancel(key="paid").outcome(WAIT_S),
        lambda client: client.cancel(key="paid", series=True).outcome(WAIT_S),
        lambda client: client.signal(approved, True, key="paid").answer(WAIT_S),
    ],
    ids=["submit", "other input", "start", "lookup", "cancel", "cancel series", "signal"],
)
def test_a_request_is_refused_with_the_day_and_the_outcome(client, request_it):
    with pytest.raises(DefiniteError, match=r"'paid' was used on (\S+) .* COMMITTED") as caught:
        request_it(client)
    day = datetime.fromisoformat(caught.value.message.partition(" on ")[2][:10] + "T00:00Z")
    assert (datetime.now(UTC) - day).days <= 1
    assert (caught.value.code, paid) == (SPENT, [1_500])


def test_the_refusal_and_the_commands_name_the_code_of_an_abort(client):
    with pytest.raises(DefiniteError, match="ABORTED with NEGATIVE"):
        client.submit(refund, Refund(), key="refused").outcome(WAIT_S)
    shown = CliRunner().invoke(cli, ["show", "refused", "--data", client.deployment.data_dir])
    assert "ABORTED with NEGATIVE" in " ".join(shown.output.split())


def test_a_flows_start_is_parked_and_names_the_key(client):
    assert client.submit(refund_later, Refund(), key="parent").outcome(WAIT_S).committed
    (parent,) = until(lambda: client.transactions(TransactionQuery(parked=True)).answer(WAIT_S))
    (step,) = parent.parked_steps
    assert (step.code, "'paid'" in step.message, paid) == (SPENT, True, [1_500])
