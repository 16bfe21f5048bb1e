"""A transaction stays in the log, unerased, until its late rollbacks have run or are given up."""

import json
import signal
import time
from contextlib import closing

import pytest

from integration.failures.hotel_desk import APP, let_arrive, run, start, still_open
from integration.hotel_app import Stay, book_and_greet
from integration.set_ups import deployed
from needs import on_postgres
from polling import WAIT_S, until
from raytx import App, Operator, Settings, TransactionQuery, connect
from raytx.actors.runtime.inquiries import late_rollbacks
from raytx.orchestrator.transaction_log import actor as log_actor
from raytx.orchestrator.transaction_log import eraser
from raytx.shared_policy import late_requests
from raytx.storage.engines import place_at
from samples import sample
from signals import send_signal
from stored_data.erasing import places_of

pytestmark = pytest.mark.gate_on_postgres

KEY = "by_reference/sdk_thread"
GUEST = "ann@example.org"
DAY_MS = 86_400_000
in_sqlite = pytest.mark.parametrize("hotel", ["sqlite"], indirect=True)
in_postgres = pytest.mark.parametrize("hotel", [on_postgres("postgres")], indirect=True)


class HotelWithClock:
    """One order whose request is still on its way after both rollbacks."""

    def __init__(self, data, folder):
        self.data = data
        self.folder = folder
        self.ahead_ms = 0
        self.client = None
        self.books = None

    def start(self, app=APP, **settings):
        if self.client:
            self.client._close_and_log(0)
        self.client = connect(self.data, app=app, settings=Settings(**settings), in_process=True)

    def abort(self):
        self.books = start(self.client, "by_reference", self.folder / GUEST, "sdk_thread")
        until(lambda: still_open(self.client), [])
        assert self.rollbacks() == 2

    def rollbacks(self):
        return len(self.books.calls("rollback"))

    def has_repeats(self):
        with closing(place_at(self.data).read_service("by_reference")) as store:
            return store.value(f"SELECT count(*) FROM {store.prefix}calls") > 0

    def forget(self, key=KEY, **more):
        results = Operator(self.client).forget(TransactionQuery(key=key), who="dpo", **more)
        return [result.done for result in results]

    def knows_guest(self):
        return bool(places_of(GUEST, self.data))

    def sell(self, key):
        stay = Stay(folder=str(self.folder), trouble="")
        assert self.client.submit("forgetful", stay, key=key).outcome(WAIT_S).committed
        until(lambda: key not in still_open(self.client))

    def has_in_log(self, key):
        return bool(self.client.transactions(TransactionQuery(key=key)).answer())

    def assert_audit_passes(self):
        audit = run(self.client, "raytx audit")
        assert audit.exit_code == 0, audit.output


@pytest.fixture(params=["sqlite", on_postgres("postgres")])
def hotel(request, tmp_path, monkeypatch):
    is_shared = request.param == "postgres"
    data = request.getfixturevalue("postgres_url") if is_shared else str(tmp_path / "data")
    hotel = HotelWithClock(data, tmp_path)
    (tmp_path / GUEST).mkdir()
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + hotel.ahead_ms * 1_000_000)
    monkeypatch.setattr(late_rollbacks, "LOOK_EVERY_S", 0.01)
    monkeypatch.setattr(late_requests, "PAUSE_MS_MIN", 60_000)
    monkeypatch.setattr(log_actor, "PURGE_EVERY_S", 0.05)
    monkeypatch.setattr(eraser, "POSTPONED_EVERY_S", 0.05)
    hotel.start()
    yield hotel
    let_arrive(hotel.books)
    hotel.client._close_and_log(0)


@in_postgres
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


@in_postgres
def test_a_late_rollback_outlasts_an_outage_but_not_for_ever(hotel, caplog, monkeypatch):
    monkeypatch.setattr(late_requests, "TRIES_MIN", 3)
    hotel.abort()
    hotel.books.switch_on("down")
    assert hotel.forget() == ["pending"]

    def pass_time():
        hotel.ahead_ms += DAY_MS
        return "late_rollback_failed" in caplog.text

    until(pass_time)
    assert (hotel.rollbacks(), hotel.has_repeats()) == (2 + 3, False)
    until(hotel.knows_guest, expected=False)


@pytest.mark.parametrize(
    ("hotel", "restarts"),
    [
        ("sqlite", False),
        on_postgres("postgres", True),
        *sample([], long=[("sqlite", True), on_postgres("postgres", False)]),
    ],
    indirect=["hotel"],
)
def test_an_erasure_returns_at_once_and_completes_after_the_last_rollback(hotel, restarts):
    hotel.abort()
    let_arrive(hotel.books)
    assert hotel.forget() == ["pending"]
    assert hotel.forget() == ["pending"]
    if restarts:
        hotel.start()
    hotel.assert_audit_passes()
    assert hotel.knows_guest()

    hotel.ahead_ms += 600_000
    until(hotel.knows_guest, expected=False)
    assert hotel.books.rooms() == []
    assert len(set(hotel.books.calls("rollback"))) == 1
    assert hotel.forget() == ["done"]
    acts = sorted((one.act.title, one.act.who) for one in Operator(hotel.client).acts())
    assert acts == [("forget", "dpo"), ("forget later", "dpo")]
    hotel.assert_audit_passes()


@in_sqlite
def test_the_command_says_what_remains_and_erases_the_rest(hotel):
    hotel.abort()
    hotel.sell("other")
    for option, others_result in ("--dry-run", "dry run"), ("--yes", "done"):
        answer = run(hotel.client, f"raytx forget {KEY} other {option}")
        assert answer.exit_code == 0
        (other,) = [line for line in answer.output.splitlines() if "forgetful" in line]
        (order,) = [line for line in answer.output.splitlines() if "aborted" in line]
        assert others_result in other
        assert "late rollbacks at by_reference" in order
    assert "forget_later" in run(hotel.client, "raytx acts").output


@in_sqlite
def test_a_redrive_does_not_copy_an_input_that_is_about_to_be_erased(hotel):
    hotel.abort()
    hotel.forget()
    answer = run(hotel.client, f"raytx redrive {KEY} --include submitted --reason retry --yes")
    assert "its input is about to be erased" in answer.output
    assert len(hotel.books.calls("prepare")) == 1


@in_sqlite
def test_the_rebuild_for_the_last_person_also_covers_a_pending_erasure(hotel):
    hotel.abort()
    hotel.sell("last")
    assert hotel.forget(compact=False) == ["pending"]
    assert hotel.forget("last") == ["done"]
    hotel.ahead_ms += 600_000
    until(hotel.knows_guest, expected=False)


def test_a_backup_keeps_a_pending_erasure(hotel, tmp_path):
    hotel.abort()
    let_arrive(hotel.books)
    assert hotel.forget() == ["pending"]
    backup = run(hotel.client, f"raytx backup {tmp_path / 'backup'}")
    assert backup.exit_code == 0, backup.output
    hotel.data = str(tmp_path / "backup")
    hotel.start()
    hotel.ahead_ms += 600_000
    until(hotel.knows_guest, expected=False)
    assert hotel.books.rooms() == []


@in_sqlite
def test_the_abandoned_step_of_a_committed_flow_postpones_its_erasure(hotel):
    hotel.books = start(hotel.client, "without_room", hotel.folder / GUEST, "sdk_thread")
    until(lambda: still_open(hotel.client), [])
    let_arrive(hotel.books)
    assert hotel.client.lookup(key="without_room/sdk_thread").outcome(WAIT_S).committed
    assert hotel.forget("without_room/sdk_thread") == ["pending"]
    hotel.start()
    hotel.ahead_ms += 600_000
    until(hotel.knows_guest, expected=False)
    assert hotel.books.rooms() == []


@in_sqlite
def test_a_removed_service_postpones_an_erasure_for_a_day(hotel):
    hotel.abort()
    hotel.start(App(flows=[book_and_greet]))
    assert hotel.forget() == ["pending"]
    hotel.ahead_ms += DAY_MS + 60_000
    until(hotel.knows_guest, expected=False)


@in_sqlite
def test_a_paused_deployment_gives_no_late_rollback_up(hotel, monkeypatch):
    monkeypatch.setattr(late_requests, "TRIES_MIN", 1)
    hotel.abort()
    let_arrive(hotel.books)
    hotel.start(paused=True)
    for _ in range(40):
        hotel.ahead_ms += DAY_MS
        time.sleep(2 * late_rollbacks.LOOK_EVERY_S)
    hotel.start()
    until(hotel.books.rooms, [])


@in_sqlite
def test_an_order_outlasts_the_retention_period_until_its_last_rollback(hotel):
    hotel.start(retention_ms=1_000)
    hotel.abort()
    hotel.sell("newer")
    until(lambda: hotel.has_in_log("newer"), expected=False)
    assert hotel.has_in_log(KEY)
    hotel.assert_audit_passes()

    hotel.start(retention_ms=1_000)
    let_arrive(hotel.books)
    hotel.ahead_ms += 600_000
    until(lambda: hotel.has_in_log(KEY), expected=False)
    assert hotel.books.rooms() == []
    assert len(set(hotel.books.calls("rollback"))) == 1
    hotel.assert_audit_passes()


@in_sqlite
def test_a_flow_that_aborts_after_a_long_sleep_keeps_its_late_rollbacks(hotel):
    hotel.start(retention_ms=1_000)
    hotel.books = start(hotel.client, "sleeping", hotel.folder / GUEST, "sdk_thread")
    until(hotel.rollbacks, 2)
    hotel.sell("during")
    until(lambda: hotel.has_in_log("during"), expected=False)
    Operator(hotel.client).cancel(["sleeping/sdk_thread"], who="desk", reason="no room")
    until(lambda: still_open(hotel.client), [])
    hotel.sell("after")
    until(lambda: hotel.has_in_log("after"), expected=False)

    hotel.start(retention_ms=1_000)
    let_arrive(hotel.books)
    hotel.ahead_ms += 600_000
    until(hotel.books.rooms, [])
    until(lambda: hotel.has_in_log("sleeping/sdk_thread"), expected=False)


@in_postgres
def test_a_hold_that_a_sleeping_flow_cannot_release_is_logged(hotel, tmp_path, caplog):
    """Its step is parked only after the decision, which may be months away."""
    hotel.books = start(hotel.client, "sleeping_without_keys", tmp_path, "lost")
    # The fixture would otherwise wait for a late request.
    hotel.books.switch_on("arrived")
    until(lambda: "whose result its rollback needs" in caplog.text)
    assert (len(hotel.books.calls("prepare")), len(hotel.books.rooms())) == (1, 1)


@pytest.mark.needs_ray
@pytest.mark.gate_on_ray
def test_on_ray_a_pending_erasure_costs_no_rollback_after_a_crash(request, tmp_path):
    with deployed(APP, "on Ray", request) as client:
        books = start(client, "by_reference", tmp_path, "lost")
        until(lambda: still_open(client), [])
        (result,) = Operator(client).forget(["by_reference/lost"], who="dpo")
        assert result.done == "pending"
        for status in client.deployment.statuses():
            if status["role"] in ("log", "by_reference"):
                send_signal(status["pid"], signal.SIGKILL)
        # The lost request arrives after all.
        books.hold(books.calls("prepare")[0])
        until(books.rooms, [])
