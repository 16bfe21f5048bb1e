"""A prepare without an answer is undone, however late it arrives, and is never made twice."""

import json
import re
import shlex
import signal
import time
from contextlib import closing

import pytest
from typer.testing import CliRunner

from integration.hotel_app import Stay
from integration.set_ups import SET_UPS, deployed
from polling import WAIT_S, until
from raytx import Operator, Settings, TransactionQuery, connect
from raytx.actors.runtime.inquiries import late_rollbacks
from raytx.cli.main import cli
from raytx.shared_policy import late_requests
from raytx.storage.engines import place_at
from signals import send_signal

APP = "integration.hotel_app:app"
KINDS = ["prepare", "commit", "perform"]
LATE_WAYS = ["thread", "anyio", "sdk_thread", "subprocess"]


def start(client, flow, folder, trouble):
    stay = Stay(folder=str(folder / flow), trouble=trouble)
    client.submit(flow, stay, key=f"{flow}/{trouble}")
    until(lambda: stay.books.calls("prepare"))
    return stay.books


def still_open(client):
    return sorted(one.key for one in client.transactions(TransactionQuery(state="open")).answer())


def run(client, command):
    words = [*shlex.split(command)[1:], "--data", str(client.deployment.data_dir)]
    return CliRunner().invoke(cli, words, env={"COLUMNS": "500"})


def let_arrive(books):
    books.switch_on("arrive")
    until(lambda: books.is_on("arrived"))


@pytest.mark.parametrize("set_up", SET_UPS[:2])
def test_both_forms_of_rollback_leave_no_room(set_up, request, tmp_path):
    with deployed(APP, set_up, request) as client:
        late = [start(client, "by_reference", tmp_path, way) for way in LATE_WAYS]
        late.append(start(client, "sleeping", tmp_path, "anyio"))
        unsent = start(client, "by_reference", tmp_path, "refused_connection")
        troubles = "lost", "sold_out", "refused_connection", "thread"
        by_id = {trouble: start(client, "by_id", tmp_path, trouble) for trouble in troubles}
        keyless = start(client, "without_keys", tmp_path, "lost")

        # Only a rollback by id awaits a thread. The other orders end, and give up their turns.
        until(lambda: still_open(client), ["by_id/thread", "sleeping/anyio", "without_keys/lost"])
        assert len(by_id["thread"].calls("prepare")) == 1
        until(lambda: len(late[-1].calls("rollback")) >= 2)
        for books in *late, by_id["thread"]:
            let_arrive(books)
        if set_up == "on Ray":
            statuses = client.deployment.statuses()
            (pid,) = [one["pid"] for one in statuses if one["role"] == "by_reference"]
            send_signal(pid, signal.SIGKILL)

        command = advice(client, "without_keys/lost", "has taken effect")
        assert (len(keyless.calls("prepare")), keyless.calls("rollback")) == (1, [])
        run(client, command)
        until(lambda: still_open(client), ["sleeping/anyio"])
        assert run(client, "raytx audit").exit_code == 0
        until(lambda: [room for books in (*late, *by_id.values()) for room in books.rooms()], [])

    for books in late:
        # A late rollback has the reference and the reason of the first.
        assert len(set(books.calls("rollback"))) == 1
    assert len(unsent.calls("rollback")) == 2
    counts = {
        trouble: (len(books.calls("prepare")), len(books.calls("rollback")))
        for trouble, books in by_id.items()
    }
    expected = {"lost": (2, 2), "thread": (2, 2), "sold_out": (2, 0), "refused_connection": (1, 0)}
    assert counts == expected
    for kind in "prepare", "rollback":
        assert len(set(by_id["lost"].calls(kind))) == 1


@pytest.mark.parametrize("set_up", SET_UPS[:2])
def test_a_rollback_that_goes_by_its_request_spares_a_later_order(set_up, request, tmp_path):
    with deployed(APP, set_up, request) as client:
        books = start(client, "by_request", tmp_path, "lost")
        until(lambda: still_open(client), [])
        room = books.hold("later")
        # This order's late rollback is due after any of the first order.
        control = start(client, "by_reference", tmp_path, "lost")
        until(lambda: len(control.calls("rollback")) > 2)
    assert (len(books.calls("rollback")), books.rooms()) == (2, [room])


@pytest.mark.parametrize("set_up", SET_UPS)
def test_no_call_is_repeated_once_its_key_is_forgotten(set_up, request, tmp_path):
    with deployed(APP, set_up, request) as client:
        kinds = {kind: start(client, "forgetful", tmp_path, kind) for kind in KINDS}
        for kind, books in kinds.items():
            command = advice(client, f"forgetful/{kind}", "has not")
            sent = len(books.calls(kind))
            books.switch_on("recovered")
            run(client, "raytx retry --parked --yes")
            assert len(books.calls(kind)) == sent
            run(client, command)
            until(lambda kind=kind: f"forgetful/{kind}" not in still_open(client))
            assert len(books.calls(kind)) == sent + 1

        stay = Stay(folder=str(tmp_path), trouble="blocking")
        message = client.submit("by_reference", stay).outcome(WAIT_S).message
        assert "hotel_app.py, line" in message
        assert "plain `def`" in message


def advice(client, key, answer):
    """Return the command that `raytx show` names for a step whose key is forgotten."""
    pattern = re.compile(f"{answer}: .*?`(raytx .*?) --data", re.DOTALL)
    return until(lambda: pattern.search(run(client, f"raytx show {key}").output))[1]


class HotelWithClock:
    """One order whose request is still on its way after both rollbacks."""

    def __init__(self, data, folder):
        self.data = data
        self.folder = folder
        self.ahead_ms = 0
        self.client = None
        self.books = None

    def start(self, **settings):
        if self.client:
            self.client._close_and_log(0)
        self.client = connect(self.data, app=APP, settings=Settings(**settings), in_process=True)

    def abort(self):
        self.books = start(self.client, "by_reference", self.folder, "sdk_thread")
        until(lambda: still_open(self.client), [])
        assert self.rollbacks() == 2

    def rollbacks(self):
        return len(self.books.calls("rollback"))

    def has_repeats(self):
        with closing(place_at(self.data).read_service("by_reference")) as store:
            return store.value(f"SELECT count(*) FROM {store.prefix}calls") > 0


@pytest.fixture
def hotel(tmp_path, postgres_url, monkeypatch):
    hotel = HotelWithClock(postgres_url, tmp_path)
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + hotel.ahead_ms * 1_000_000)
    monkeypatch.setattr(late_rollbacks, "LOOK_EVERY_S", 0.01)
    monkeypatch.setattr(late_requests, "PAUSE_MS_MIN", 60_000)
    hotel.start()
    yield hotel
    let_arrive(hotel.books)
    hotel.client._close_and_log(0)


def test_the_last_rollback_survives_a_restart_and_is_no_problem(hotel):
    hotel.abort()
    hotel.start()
    status = json.loads(run(hotel.client, "raytx status --json").output)
    assert (status["healthy"], status["open"], status["advice"]) == (True, 0, [])
    hotel.ahead_ms += 590_000
    until(hotel.rollbacks, 3)
    let_arrive(hotel.books)
    hotel.ahead_ms += 10_000
    until(hotel.has_repeats, expected=False)
    assert (hotel.rollbacks(), hotel.books.rooms()) == (4, [])


def test_a_late_rollback_outlasts_an_outage_but_not_for_ever(hotel, caplog, monkeypatch):
    monkeypatch.setattr(late_requests, "TRIES_MAX", 3)
    hotel.abort()
    hotel.books.switch_on("down")

    def pass_time():
        hotel.ahead_ms += 600_000
        return "late_rollback_failed" in caplog.text

    until(pass_time)
    assert (hotel.rollbacks(), hotel.has_repeats()) == (2 + 3, False)


@pytest.mark.parametrize("restarts", [False, True])
def test_an_erasure_does_not_wait_for_the_late_rollbacks(hotel, caplog, restarts):
    hotel.abort()
    let_arrive(hotel.books)
    Operator(hotel.client).forget(TransactionQuery(key="by_reference/sdk_thread"), who="ann")
    if restarts:
        hotel.start()
    caplog.clear()
    hotel.ahead_ms += 600_000
    until(hotel.has_repeats, expected=False)
    # Only a restart takes the request away from them.
    assert (bool(hotel.books.rooms()), "ask_failed" in caplog.text) == (restarts, False)


def test_an_order_that_expires_as_it_ends_gets_its_late_rollbacks(hotel, tmp_path, caplog):
    """A flow that has slept for longer than the retention period leaves the log that soon."""
    hotel.data = tmp_path / "data"
    hotel.start(retention_ms=1_000)
    hotel.abort()

    def has_expired():
        hotel.client.submit("forgetful", Stay(folder=str(tmp_path), trouble="")).outcome(WAIT_S)
        return not hotel.client.transactions(TransactionQuery(flow="by_reference")).answer()

    def pass_time():
        hotel.ahead_ms += 600_000
        return "late_rollback_failed" in caplog.text or not hotel.has_repeats()

    until(has_expired)
    let_arrive(hotel.books)
    until(pass_time)
    assert hotel.books.rooms() == []
    assert len(set(hotel.books.calls("rollback"))) == 1


def test_a_hold_that_a_sleeping_flow_cannot_release_is_logged(hotel, tmp_path, caplog):
    """Its step is parked only after the decision, which may be months away."""
    hotel.books = start(hotel.client, "sleeping_without_keys", tmp_path, "lost")
    # The fixture would otherwise wait for a late request.
    hotel.books.switch_on("arrived")
    until(lambda: "whose result its rollback needs" in caplog.text)
    assert (len(hotel.books.calls("prepare")), len(hotel.books.rooms())) == (1, 1)
