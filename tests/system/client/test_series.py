"""A cancel follows a series of renewals, and says when a query matches more than it cancels."""

import pytest
from typer.testing import CliRunner

from polling import WAIT_S, until
from raytx import DefiniteError, Operator, TransactionQuery
from raytx.cli.main import cli


def open_keys(client):
    found = client.transactions(TransactionQuery(state="open")).answer()
    return sorted(transaction.key for transaction in found)


def renew(client, month):
    client.signal("paid", {}, key=f"month-{month}", wait_ms=60_000).answer()
    assert client.lookup(key=f"month-{month}").outcome(WAIT_S).committed


@pytest.mark.parametrize("by_command", [False, True])
def test_a_late_cancel_ends_the_series_and_spares_other_flows(host, tmp_path, by_command):
    host.submit("renew", {}, key="month-0")
    renew(host, 0)
    renew(host, 1)
    # A cancel may be repeated.
    for _ in range(2):
        if by_command:
            done = CliRunner().invoke(cli, ["cancel", "month-0", "--series", f"--data={tmp_path}"])
            assert done.exit_code == 0, done.output
        else:
            assert host.cancel(key="month-0", series=True).outcome(WAIT_S).code == "E_CANCELLED"
    until(lambda: open_keys(host), ["receipt-0", "receipt-1"])


def test_a_cancel_reaches_a_successor_that_has_not_begun(host):
    host.submit("renew", {}, key="month-0").waiting().answer(WAIT_S)
    Operator(host).pause(flow="renew", who="ann", reason="stocktaking")
    renew(host, 0)
    assert host.cancel(key="month-0", series=True).outcome(WAIT_S).committed
    (result,) = Operator(host).cancel(["month-0"], who="ann", series=True)
    assert result.done == "done"
    Operator(host).resume(flow="renew", who="ann")
    until(lambda: host.transactions(TransactionQuery(key="month-1")).answer())
    assert host.lookup(key="month-1").outcome(WAIT_S).code == "E_CANCELLED"
    until(lambda: open_keys(host), ["receipt-0"])


def test_an_unknown_key_is_not_reported_as_a_cancelled_series(host):
    host.cancel(key="cancelled in advance").outcome(WAIT_S)
    for key in "expired", "cancelled in advance":
        with pytest.raises(DefiniteError, match=r"E_UNKNOWN.*may continue"):
            host.cancel(key=key, series=True).outcome(WAIT_S)


def test_an_operator_is_warned_if_more_match_than_the_limit(host, caplog):
    for _ in range(4):
        host.submit("pay", {}).waiting().answer(WAIT_S)
    for _ in range(2):
        assert len(Operator(host).cancel(TransactionQuery(sleeping=True, limit=2), who="ann")) == 2
        assert caplog.text.count("cancel: more transactions match than the limit of 2") == 1
