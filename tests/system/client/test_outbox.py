"""A closing client hands over its requests, and reports those that it could not."""

import os
import pickle
import subprocess
import sys
from contextlib import closing, suppress

import pytest

from polling import WAIT_S, until
from raytx import DefiniteError, IndefiniteError, Operator, Settings, TransactionQuery, connect
from raytx.client import outbox
from raytx.client.copies import ClientCopy
from raytx.errors import RefusedForNowError
from system.client import club
from system.deploy.small_deployment import SmallDeployment

APP = "system.client.club:app"
BOOKS = {"accounts": [{"account": "ann", "amount_minor": 1}]}


@pytest.fixture
def unanswered(tmp_path):
    deployment = SmallDeployment(tmp_path)
    client = connect(tmp_path)
    client.submit("open_books", BOOKS, key="wait")
    yield client
    deployment.stop()


@pytest.mark.parametrize("end", [int, sys.exit, {}.popitem], ids=["normal", "exit", "error"])
def test_submits_cancels_and_events_are_stored(host, tmp_path, end, caplog):
    sleepers = [host.submit("pay", {}, key=key) for key in ("signalled", "cancelled")]
    assert all(handle.waiting().answer() for handle in sleepers)
    with suppress(SystemExit, KeyError), connect(tmp_path) as client:
        for saga in ["join", "pay"] * 20:
            client.submit(saga, {})
        client.signal(club.paid, {}, key="signalled")
        client.cancel(key="cancelled")
        end()
    assert len(host.transactions().answer()) == 42
    assert [handle.outcome(WAIT_S).code for handle in sleepers] == ["", "E_CANCELLED"]
    assert "accepted" not in caplog.text


def test_submits_that_wait_for_room_are_handed_over(tmp_path, monkeypatch):
    monkeypatch.setattr(outbox, "BUNDLE_MAX", 4)
    settings = Settings(shards=1, open_transactions_max=8)
    with connect(tmp_path, app=club.app, in_process=True, settings=settings) as client:
        for _ in range(60):
            client.submit("join", {}, wait_ms=600_000)
    with connect(tmp_path, app=club.app, in_process=True) as client:
        assert len(client.transactions(TransactionQuery(limit=99)).answer()) == 60


def test_only_a_refusal_that_the_program_has_missed_is_raised(host, tmp_path):
    client = connect(tmp_path)
    operator = Operator(host)
    operator.pause(flow="join", who="ann", reason="stocktaking")
    handles = {key: client.submit("join", {}, key=key) for key in ("read", "retried", "missed")}
    until(lambda: all(handle.done() for handle in handles.values()))
    with pytest.raises(DefiniteError):
        handles["read"].outcome()
    operator.resume(flow="join", who="ann")
    with pytest.raises(IndefiniteError, match=r": 1 of .*\(missed\).*E_PAUSED"), client:
        client.submit("join", {}, key="retried")
    with pytest.raises(IndefiniteError, match="closed"):
        client.submit("join", {})


def test_an_event_that_has_lost_a_race_is_logged_but_not_raised(host, tmp_path, caplog):
    assert host.submit("join", {}, key="decided").outcome(WAIT_S).committed
    host.submit("pay", {}, key="open").waiting().answer(WAIT_S)
    host.signal("paid", {"number": 1}, key="open", item="deposit").answer(WAIT_S)
    with connect(tmp_path) as client:
        client.signal("paid", {}, key="decided")
        client.signal("paid", {"number": 2}, key="open", item="deposit")
    assert [one.levelname for one in caplog.records] == ["WARNING"] * 2
    assert "E_TOO_LATE (event paid for decided)" in caplog.text
    assert "E_EVENT_CONFLICT (event paid/deposit for open)" in caplog.text


@pytest.mark.parametrize("is_copy", [False, True])
def test_unread_permanent_refusals_are_logged_and_raised(host, tmp_path, caplog, is_copy):
    for key in ("read", "missed"):
        assert host.submit("join", {}, key=key).outcome(WAIT_S).committed
    client = pickle.loads(pickle.dumps(host)) if is_copy else connect(tmp_path)
    handles = [client.submit("join", {"number": 1}, key=key) for key in ("read", "missed")]
    # The error lists the refusals in the order of their arrival.
    until(handles[1].done)
    client.signal("paid", {}, key="nobody")
    with pytest.raises(DefiniteError):
        handles[0].outcome(WAIT_S)
    with pytest.raises(DefiniteError, match=r"2 of .*\(missed, event paid for nobody\)"), client:
        pass
    assert {one.levelname for one in caplog.records} == {"ERROR"}
    assert "1 of this client's requests were refused with E_KEY_CONFLICT (missed)" in caplog.text
    assert "E_UNKNOWN (event paid for nobody)" in caplog.text


def test_a_mixed_bundle_raises_only_for_requests_that_can_be_sent_again(host, tmp_path, caplog):
    assert host.submit("join", {}, key="conflict").outcome(WAIT_S).committed
    Operator(host).pause(flow="pay", who="ann", reason="stocktaking")
    client = connect(tmp_path)
    client.submit("join", {"number": 1}, key="conflict")
    with pytest.raises(IndefiniteError, match=r": 1 of .*\(paused\).*E_PAUSED"), client:
        client.submit("pay", {}, key="paused")
    assert "E_KEY_CONFLICT (conflict)" in caplog.text


@pytest.mark.parametrize(
    ("error", "is_raised"),
    [
        *((DefiniteError(code, "no"), True) for code in ("E_DISK_FULL", "E_UNAVAILABLE")),
        (RefusedForNowError("E_DRAINING", "no", 100), True),
        (IndefiniteError("E_UNREACHABLE", "no"), True),
        *(
            (DefiniteError(f"E_{code}", "no"), False)
            for code in ("INVALID_INPUT", "TOO_LARGE", "UNKNOWN_SAGA", "UNKNOWN_EVENT")
        ),
    ],
    ids=str,
)
def test_a_failure_is_either_raised_or_logged_once(error, is_raised, caplog):
    box = outbox.Outbox()
    box.failed("order", error)
    assert (box.take_error() is not None) == is_raised
    assert box.take_error() is None
    assert caplog.text.count(f"{error.code} (order)") == (not is_raised)


def test_a_silent_deployment_is_given_up(unanswered, monkeypatch):
    monkeypatch.setattr(outbox, "HAND_OVER_S", 0.01)
    with pytest.raises(IndefiniteError, match=r"\(wait\).*did not confirm"), unanswered:
        pass


def test_ctrl_c_does_not_wait(unanswered, monkeypatch, caplog):
    monkeypatch.setattr(outbox, "_arrives", lambda *_: pytest.fail("the client has waited"))
    with pytest.raises(KeyboardInterrupt), unanswered:
        raise KeyboardInterrupt
    assert "may not have been accepted (wait)" in caplog.text


def test_close_takes_a_time_limit_and_raises_once(unanswered, caplog):
    with pytest.raises(IndefiniteError, match=r"may not have been accepted \(wait\)"):
        unanswered.close(timeout_s=0.01)
    unanswered.close()
    assert "may not have been accepted" not in caplog.text


@pytest.mark.parametrize("is_copy", [False, True])
def test_close_raises_unless_another_exception_is_in_flight(host, tmp_path, caplog, is_copy):
    def submit_and_close(end):
        client = ClientCopy(str(tmp_path)) if is_copy else connect(tmp_path)
        with closing(client):
            client.submit("join", {}, key="missed")
            end()

    Operator(host).pause(flow="join", who="ann", reason="stocktaking")
    for normal_end in (int, sys.exit):
        with pytest.raises(IndefiniteError, match=r"\(missed\).*E_PAUSED"):
            submit_and_close(normal_end)
    assert "(missed)" not in caplog.text
    with pytest.raises(KeyError):
        submit_and_close({}.popitem)
    assert "may not have been accepted (missed)" in caplog.text


def test_close_in_an_exit_handler_only_logs(host, tmp_path):
    Operator(host).pause(flow="join", who="ann", reason="stocktaking")
    program = (
        f"import atexit, raytx; client = raytx.connect({str(tmp_path)!r}, app={APP!r}); "
        "atexit.register(client.close); client.submit('join', {}, key='missed')"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert "may not have been accepted (missed)" in done.stderr
    assert "Traceback" not in done.stderr


def test_a_submit_during_the_hand_over_is_stored_too(host, tmp_path, monkeypatch):
    arrives = outbox._arrives
    late = ["late"]

    def arrives_with_a_submit(*arguments):
        if late:
            host.submit("pay", {}, key="awaited")
            arrives(*arguments)
            client.submit("join", {}, key=late.pop())
        return arrives(*arguments)

    monkeypatch.setattr(outbox, "_arrives", arrives_with_a_submit)
    with connect(tmp_path) as client:
        client.signal(club.paid, {}, key="awaited", wait_ms=600_000)
    assert host.lookup(key="late").outcome(WAIT_S).committed
