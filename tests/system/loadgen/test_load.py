"""A whole run of `raytx load` in this process, without Ray: its phases, and the checks."""

from __future__ import annotations

import io
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
from rich.console import Console

from raytx.client.handle import Handle, Outcome, OutcomeKind
from raytx.definitions.settings import Settings
from raytx.errors import DefiniteError, IndefiniteError
from raytx.loadgen import load, place
from raytx.loadgen.clients.arrivals import Arrivals
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.load import run_plan
from raytx.loadgen.load_plan import LoadPlan
from raytx.loadgen.results.schema import CapacityResult
from unit.actors.shop.shop_in_process import Shop


class Client:
    """A client of an in-process shop; `seen` lists the keys, and `at` hooks into a given call."""

    def __init__(self, shop: Shop, at: dict) -> None:
        self._shop = shop
        self._at = at
        self.seen = []
        self.order_ids = []
        self.deployment = SimpleNamespace(
            app=shop.app,
            settings=Settings(),
            owned=True,
            record=SimpleNamespace(is_without_ray=False),
            statuses=list,
        )

    def submit(self, saga, data, *, key):
        self.seen.append(key)
        if isinstance(data, dict) and "order_id" in data:
            self.order_ids.append(data["order_id"])
        if (act := self._at.get(len(self.seen))) is not None:
            act()
        handle = Handle(key, 0, lambda handle: handle)
        reply = self._shop.submit(key, saga, data)
        handle.settle(
            Outcome(reply.transaction, key, OutcomeKind(reply.status.name), reply.code), None
        )
        return handle


class Run:
    """The console output of a run, and the keys that it submitted."""

    def __init__(self, path, monkeypatch, **at) -> None:
        self.path = path
        self.console = Console(file=io.StringIO(), width=200)
        self.at = {}
        self.keys: list[str] = []
        monkeypatch.setattr(load, "connect", self._connect)

    @contextmanager
    def _connect(self, _data, *, app, settings, in_process):
        shop = Shop(self.path, incarnation=f"shard-{time.time_ns()}")
        shop.now_ms = time.time_ns() // 1_000_000
        client = Client(shop, self.at)
        self.keys = client.seen
        self.order_ids = client.order_ids
        try:
            yield client
        finally:
            shop.close()

    @property
    def said(self) -> str:
        return self.console.file.getvalue()

    def load(self, **values):
        return run_plan(
            LoadPlan(
                **{"data": self.path, "app": "raytx.actors.shop:app", "concurrency": 2, **values}
            ),
            self.console,
        )


def raises(error):
    def act(*_arguments, **_values):
        raise error

    return act


@pytest.fixture
def run(tmp_path, monkeypatch):
    return Run(tmp_path / "data", monkeypatch)


def test_a_run_places_the_requested_orders_and_is_checked(run):
    summary = run.load(orders=20)
    assert summary.ok
    assert summary.to_json()["committed"] == 20


def test_the_next_run_uses_new_samples_even_if_most_earlier_samples_were_refused(run):
    own = {"workload": "raytx.actors.shop:place_order", "orders": 40}
    run.at = dict.fromkeys(range(9, 41), raises(DefiniteError("E_TOO_LARGE", "refused")))
    assert run.load(**own).to_json()["rejected"] == 32
    placed = set(run.order_ids)
    run.at = {}
    summary = run.load(**own)
    assert summary.check.ok
    assert len(placed) == len(set(run.order_ids)) == 40
    assert placed.isdisjoint(run.order_ids)


@pytest.mark.parametrize(
    "error",
    [
        KeyboardInterrupt(),
        IndefiniteError("E_UNREACHABLE", "driver-0 died"),
        DefiniteError("E_INVALID_INPUT", "a failing feed"),
    ],
)
def test_an_interrupted_run_is_still_checked(run, monkeypatch, error):
    def fails(client, prepared, **_rest):
        for _ in range(3):
            work = prepared.workload.feed().take()
            client.submit(work.flow, work.input, key=work.key)
        raise error

    monkeypatch.setattr(load, "place", fails)
    with pytest.raises(type(error)):
        run.load(orders=20)
    assert "the run ended early" in run.said
    assert "audit ok; 0 open" in run.said
    assert "history ok" in run.said


def _notes_at_the_end(_plan, _run, history, pipe):
    pipe.send(("ready", None))
    with suppress(EOFError):
        pipe.recv()
    time.sleep(0.2)
    history.write_text("noted")


def test_drivers_write_their_histories_when_a_run_is_interrupted(tmp_path, monkeypatch):
    monkeypatch.setattr(place, "_work", _notes_at_the_end)
    plan = LoadPlan(data=tmp_path, app="a:b", processes=1)
    history = tmp_path / "history"
    with pytest.raises(KeyboardInterrupt), place.driver_processes(plan, "run", [history]):
        raise KeyboardInterrupt
    assert history.read_text() == "noted"


def _places_until_released_or_dies(plan, _run, _history, pipe):
    pipe.recv()
    pipe.send("ready")
    pipe.recv()
    if plan.index == 1:
        pipe.recv()
        pipe.send(place.PlacedOrders(Tally(), orders=7))


def test_the_orders_of_the_other_drivers_are_kept_if_one_dies(tmp_path, monkeypatch):
    monkeypatch.setattr(place, "_work", _places_until_released_or_dies)
    plan = LoadPlan(data=tmp_path, app="a:b", processes=2)
    kept = []
    with (
        pytest.raises(IndefiniteError, match="driver-0 has died"),
        place.driver_processes(plan, "run", [tmp_path / "a", tmp_path / "b"]) as drivers,
    ):
        drivers.place(lambda *_: None, keep=kept.append)
    assert [placed.orders for placed in kept] == [7]


def test_violations_of_an_interrupted_run_are_shown(run, monkeypatch):
    def fails(client, _prepared, **_rest):
        client.history.ok(client.history.invoke("no-such-key", flow="place_order"), "0" * 32)
        raise KeyboardInterrupt

    monkeypatch.setattr(load, "place", fails)
    with pytest.raises(KeyboardInterrupt):
        run.load(orders=20)
    assert "audit ok" in run.said
    assert "history ok" not in run.said
    assert "no-such-key" in run.said


def test_unreadable_stores_do_not_hide_the_error_that_ended_the_run(run, monkeypatch):
    monkeypatch.setattr(load, "place", raises(KeyboardInterrupt()))
    monkeypatch.setattr(
        load, "audit", raises(DefiniteError("E_STORE_REFUSED", "the log is [damaged]"))
    )
    with pytest.raises(KeyboardInterrupt):
        run.load(orders=20)
    assert "cannot be checked: E_STORE_REFUSED: the log is [damaged]" in run.said


def test_nothing_is_checked_if_the_deployment_was_never_reached(run, monkeypatch):
    monkeypatch.setattr(
        load, "connect", raises(IndefiniteError("E_UNREACHABLE", "nobody is there"))
    )
    with pytest.raises(IndefiniteError):
        run.load(orders=20)
    assert run.said == ""


def test_a_run_too_short_for_any_fault_is_refused_before_any_order_is_placed(run):
    with pytest.raises(DefiniteError, match="no fault fits"):
        run.load(orders=5, chaos="seconds=0")
    assert not run.path.exists()


def test_the_result_of_a_search_says_how_long_its_steps_were(run, monkeypatch):
    monkeypatch.setattr(
        load,
        "find_capacity",
        lambda plan, bound, step, _console: CapacityResult(
            p99_ms_max=bound,
            steps=[],
            rate_per_s=step(
                replace(plan, capacity_p99_ms=None, warm_up_s=0.1, arrivals=Arrivals(40.0, 0.6))
            ).orders,
        ),
    )
    settings = run.load(capacity_p99_ms=50.0).to_json()["settings"]
    assert [
        settings[name] for name in ("capacity_p99_ms", "warm_up_s", "duration_s", "rate_per_s")
    ] == [50.0, 0.1, 0.5, 40.0]
