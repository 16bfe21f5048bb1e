"""The orders that a chaos run places, records and retries, and its valid option combinations."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from chaos.modes.command import ModeOptions
from chaos.modes.lost_nodes import Partitions, Zombies
from raytx.cli.main import cli
from raytx.client.handle import Outcome, OutcomeKind
from raytx.definitions.settings import Transport
from raytx.errors import DefiniteError
from raytx.loadgen.chaos.chaos_workload import (
    OPENING_ORDERS,
    PROBES,
    WAIT_MS,
    ChaosClient,
    ChaosWorkload,
    EndlessFeed,
    LoadOptions,
    Probes,
    scarce_seed_inputs,
)
from raytx.loadgen.chaos.faults import Failovers, KilledNodes, PlannedFaults
from raytx.loadgen.chaos.load_process import OutcomeCounts
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.loadgen.chaos.recovery_times import RecoveryTimer
from raytx.loadgen.clients.history import Answer as Heard
from raytx.loadgen.clients.history import ClientCall, HistoryWriter, read_history
from raytx.loadgen.workloads.workload import Answer
from raytx.wire.ids import partition_of_key

LOAD = LoadOptions(data="", histories="", run="run", seed=3, orders=50, lines="1-2", concurrency=1)


@pytest.fixture(scope="module")
def workload():
    return ChaosWorkload(LOAD)


class Handle:
    def __init__(self, key, status=OutcomeKind.COMMITTED):
        self.key = key
        self._status = status

    def outcome(self, timeout_s=None):
        return Outcome(
            f"id-{self.key}",
            self.key,
            self._status,
            "" if self._status is OutcomeKind.COMMITTED else "CODE",
        )

    def answer(self, timeout_s=None):
        return f"id-{self.key}"

    def add_done_callback(self, callback):
        callback(self)


class Client:
    """Answers at once; cancels come too late."""

    def __init__(self):
        self.submitted = Counter()
        self.cancelled = Counter()
        self.signalled = []

    def signal(self, event, body, *, key, wait_ms):
        self.signalled.append(key)
        return Handle(key)

    def submit(self, saga, data, *, key):
        self.submitted[key] += 1
        return Handle(key)

    def cancel(self, *, key):
        self.cancelled[key] += 1
        return Handle(key)


def test_a_restarted_driver_places_the_same_orders_under_the_same_keys(workload):
    again = ChaosWorkload(LOAD)
    assert [workload.work(n) for n in range(50)] == [again.work(n) for n in range(50)]
    feed = EndlessFeed(workload, 48)
    # The remaining orders are probes.
    assert [feed.take().number, feed.take().number, feed.take()] == [48, 49, None]


def test_a_draining_feed_yields_no_more_orders(workload):
    feed = EndlessFeed(workload, 0)
    assert feed.take() == feed.work(0)
    feed.draining = True
    assert feed.take() is None
    feed.settle(0, Answer.ABORTED, "CODE")
    assert [feed.take_settled(), feed.take_settled()] == [[(0, "ABORTED", "CODE")], []]


def test_an_order_that_a_restarted_driver_repeats_counts_once():
    counts = OutcomeCounts(50)
    both = [(0, "COMMITTED", ""), (1, "ABORTED", "CODE")]
    for settled in [*both, (49, "UNKNOWN", "E_PENDING"), *both, (49, "COMMITTED", "")]:
        counts.add(*settled)
    assert counts.outcomes == {"COMMITTED": 2, "ABORTED": 1, "UNKNOWN": 1}
    assert counts.aborted_by_code == {"CODE": 1}


def test_a_probe_is_a_unique_order_for_the_chosen_shard(workload):
    probes = Probes(workload, 0, 2)
    taken = [probes.take(actor) for actor in ("log", "shard-0", "shard-1", "payment")]
    assert len({work.key for work in taken}) == 4
    assert all(50 <= work.number < 50 + PROBES for work in taken)
    assert [partition_of_key(work.key) % 2 for work in taken[1:3]] == [0, 1]
    after = Probes(workload, probes.taken, 2).take("log")
    assert after.key not in {work.key for work in taken}


def test_the_opening_stock_of_some_goods_is_deliberately_short(workload):
    enough = {
        line["sku"]: line["quantity"]
        for books in workload.shop.seed_inputs()
        for line in books["stock"]
    }
    scarce = {
        line["sku"]: line["quantity"]
        for books in scarce_seed_inputs(workload.shop)
        for line in books["stock"]
    }
    short = [sku for sku, quantity in scarce.items() if quantity < enough[sku]]
    assert 0 < len(short) < len(enough) / 4


def test_every_request_is_recorded(tmp_path):
    client = Client()
    path = tmp_path / "driver.jsonl"
    twice, *_, cancelled = keys = [f"key-{number}" for number in range(OPENING_ORDERS)]
    with HistoryWriter(path, "driver-1") as history:
        witness = ChaosClient(client, history, RecoveryTimer(2, lambda *_: None))
        for key in keys:
            witness.submit("place_order", {"amount_minor": 5}, key=key)
    assert client.submitted == dict.fromkeys(keys, 1) | {twice: 2}
    assert client.cancelled == {cancelled: 1}
    assert witness.counts == {"repeated": 1, "cancelled": 1}
    operations = read_history([path]).operations
    assert [(one.call, one.key) for one in operations] == [
        *((ClientCall.SUBMIT, key) for key in (twice, *keys)),
        (ClientCall.CANCEL, cancelled),
    ]
    assert {one.outcome for one in operations} == {Heard.COMMITTED}


@pytest.mark.parametrize("name", ["retail", "append", "mixed", "databases"])
def test_the_first_orders_of_any_run_wake_with_and_without_an_event(tmp_path, name):
    for run in map(str, range(5)):
        client = Client()
        workload = ChaosWorkload(replace(LOAD, run=run, workload=name, flows=True))
        works = [workload.work(number) for number in range(OPENING_ORDERS)]
        with HistoryWriter(tmp_path / run, "driver-1") as history:
            port = ChaosClient(client, history, RecoveryTimer(2, lambda *_: None))
            for work in works:
                port.submit(work.flow, work.input, key=work.key)
        waiting = [work.key for work in works if {"review_ms", "wait_ms"} & work.input.keys()]
        assert waiting[0] == read_history([tmp_path / run]).signals[0].key
        assert waiting[1] not in {*client.cancelled, *(key for _, key, _ in port._events)}


def test_a_mixed_load_has_every_kind_of_transaction_and_a_probe_for_every_service():
    mixed = ChaosWorkload(replace(LOAD, orders=2_000, workload="mixed", flows=True))
    works = [mixed.work(number) for number in range(2_000)]
    kinds = {(work.flow, bool({"review_ms", "wait_ms"} & work.input.keys())) for work in works}
    flows = {(saga, waits) for saga in ("place_order", "append_flow") for waits in (False, True)}
    assert kinds == flows | {("append", False)}
    probes = Probes(mixed, 0, 2)
    assert [probes.take("payment").flow for _ in range(3)] == ["place_order"] * 3
    for side in ("left", "right") * 3:
        assert side in {one["service"] for one in probes.take(side).input["operations"]}


def test_events_are_sent_at_once_later_or_never(tmp_path, monkeypatch):
    client = Client()
    clock = SimpleNamespace(monotonic=lambda: 0.0, monotonic_ns=lambda: 0)
    monkeypatch.setattr("raytx.loadgen.chaos.chaos_workload.time", clock)
    with HistoryWriter(tmp_path / "history", "driver-1") as history:
        port = ChaosClient(client, history, RecoveryTimer(2, lambda *_: None))
        for number in range(80):
            port.submit("place_order", {"review_ms": WAIT_MS}, key=f"key-{number}")
        sent = []
        for now_s in (0.0, WAIT_MS / 2_000, 100.0):
            clock.monotonic = lambda now_s=now_s: now_s
            port.send_due_events()
            sent.append(len(client.signalled))
    assert 0 < sent[0] < sent[1] < sent[2] < 80
    signals = read_history([tmp_path / "history"]).signals
    assert [(one.key, one.outcome) for one in signals] == [
        (key, Heard.COMMITTED) for key in client.signalled
    ]


SHOP = "raytx.actors.shop:app"
ASKED = {
    "app": SHOP,
    "minutes": 1.0,
    "faults": None,
    "disk_mb": None,
    "rpc_percent": 0,
    "zombies": None,
    "partitions": None,
    "seed": 9,
    "data": None,
    "shards": 3,
    "concurrency": 64,
    "lines": "1-2",
    "transport": Transport.DIRECT,
}


@pytest.mark.parametrize(
    ("more", "kind"),
    [
        ({"faults": "kill,all", "rpc_percent": 2}, PlannedFaults),
        ({"transport": Transport.RAY}, PlannedFaults),
        ({"zombies": 20}, Zombies),
        ({"zombies": 20, "transport": Transport.RAY}, Zombies),
        ({"partitions": 4}, Partitions),
        ({"failovers": 4, "lag_ms": 50}, Failovers),
        ({"nodes": 4, "minutes": 2}, KilledNodes),
    ],
)
def test_a_run_prints_the_command_to_reproduce_it(more, kind):
    chosen = ModeOptions(**ASKED | more).choose()
    assert isinstance(chosen, kind)
    words = chosen.options.replay().split()
    options = dict(zip(words[3::2], words[4::2], strict=True))
    assert options["--app"] == SHOP
    assert options["--seed"] == "9"
    assert options["--shards"] == "3"
    assert options["--concurrency"] == "64"
    assert options["--lines"] == "1-2"
    for name, value in more.items():
        told = options["--" + name.replace("_", "-")]
        assert sorted(told.split(",")) == sorted(str(value).split(","))


@pytest.mark.parametrize(
    "more",
    [
        {"zombies": 1, "partitions": 1},
        {"zombies": 1, "faults": "kill"},
        {"partitions": 1, "disk_mb": 512},
        {"zombies": 1, "rpc_percent": 1},
        {"zombies": 1, "postgres": True},
    ],
)
def test_incompatible_options_are_refused(more):
    with pytest.raises(DefiniteError, match=r"cannot be combined|separate runs"):
        ModeOptions(**ASKED | more).choose()


def test_the_command_to_reproduce_a_run_includes_the_workload():
    options = ChaosOptions(workload="append", flow=True, lines=None)
    assert options.replay() == (
        "raytx chaos --minutes 1 --seed 1 --workload append --flow --shards 2 --concurrency 128"
    )


def test_rpc_failures_are_configured_through_the_environment():
    calm = PlannedFaults(ChaosOptions(app=SHOP)).environment()
    failing = PlannedFaults(ChaosOptions(app=SHOP, rpc_percent=3)).environment()
    assert "RAY_testing_rpc_failure" not in calm
    assert '"req_failure_prob": 3' in failing["RAY_testing_rpc_failure"]


def test_invalid_lines_get_an_error_message_instead_of_a_traceback():
    result = CliRunner().invoke(cli, ["chaos", "--lines", "many"])
    assert result.exit_code == 2
    assert "--lines: 'many' is not a range" in result.stderr
