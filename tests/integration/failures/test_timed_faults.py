"""Partitions, freezes, kills and simulated failures that end by themselves, in both set-ups."""

import json
import uuid
from contextlib import ExitStack, closing
from functools import cache

import psutil
import pytest

from forked_commands import run_command
from integration.shop import APP, open_shop, order
from needs import on_postgres
from polling import WAIT_S, until
from raytx import DefiniteError, FaultSettings, Settings, connect
from raytx.definitions.settings import Transport
from raytx.deploy.connection.rehearsal import count_strikes, end_fault, start_fault
from raytx.wire.timed_faults import FaultKind, TimedFault
from samples import sample

LONG_MS = WAIT_S * 1_000
ONE_PROCESS = "one process"
ON_RAY = [pytest.mark.needs_ray, pytest.mark.gate_on_ray]
CUTS = [
    (actor, kind)
    for actor in ("log", "shard-0", "service-payment")
    for kind in (FaultKind.PARTITION, FaultKind.LOST_REPLIES)
]

pytestmark = pytest.mark.gate_on_postgres


def on_ray(transport, *values):
    return pytest.param(transport, *values, marks=ON_RAY)


@pytest.fixture(scope="module")
def shops(tmp_path_factory):
    """Return a function that opens the shop of a set-up, once for all tests."""

    @cache
    def shop_of(set_up, url=None):
        if set_up == ONE_PROCESS:
            opened = open_shop(url, Settings(rehearsal=True), in_process=True)
            stack.callback(opened.client.close)
            return opened
        settings = Settings(rehearsal=True, transport=set_up)
        return stack.enter_context(
            closing(open_shop(tmp_path_factory.mktemp("shop") / "data", settings))
        )

    with ExitStack() as stack:
        yield shop_of


@pytest.fixture(
    params=[
        on_postgres(ONE_PROCESS),
        on_ray(Transport.DIRECT),
        *sample([], long=[on_ray(Transport.RAY)]),
    ]
)
def shop(request, shops):
    """A shop in a rehearsal: in one process on PostgreSQL, or on Ray with either transport."""
    if request.param == ONE_PROCESS:
        return shops(ONE_PROCESS, f"{request.getfixturevalue('postgres').url}&schema=timed_faults")
    request.getfixturevalue("head")
    return shops(request.param)


def new_fault(actor, kind, **values):
    return TimedFault(uuid.uuid4().hex, actor, kind, values)


def place(shop):
    return shop.client.submit("place_order", order(), deadline_ms=LONG_MS)


def status_of(shop, name):
    return next(one for one in shop.statuses() if one["name"] == name)


def advice(shop):
    printed = run_command("status", "--json", "--data", str(shop.deployment.place.data)).stdout
    return [one["what"] for one in json.loads(printed)["advice"]]


def reconnections(shop):
    files = (shop.deployment.place.path / "logs").glob("*.jsonl")
    return sum(file.read_text().count('"reconnected"') for file in files)


def restart(shop, name):
    before = status_of(shop, name)
    if shop.deployment.record.is_without_ray:
        shop.deployment.crash(name)
    else:
        start_fault(shop.deployment, new_fault(name, FaultKind.KILL), 0)
    until(
        lambda: (
            (now := status_of(shop, name))["state"] == "recovering"
            or (now["restarts"] or 0) > before["restarts"]
        )
    )


@pytest.mark.parametrize(
    ("shop", "actor", "kind"),
    [
        *(on_postgres(ONE_PROCESS, *cut) for cut in CUTS),
        # The two samples share the cuts between them, and each has both kinds.
        *(on_ray(Transport.DIRECT, *cut) for cut in sample([CUTS[0], CUTS[3], CUTS[4]], long=CUTS)),
        *(on_ray(Transport.RAY, *cut) for cut in sample([CUTS[1], CUTS[2], CUTS[5]], long=CUTS)),
    ],
    indirect=["shop"],
)
def test_an_order_waits_for_a_partition_to_heal(shop, actor, kind):
    before = reconnections(shop)
    fault = new_fault(actor, kind)
    start_fault(shop.deployment, fault, WAIT_S)
    handles = [place(shop) for _ in range(5)]
    # The caller's pings are lost too.
    until(lambda: count_strikes(shop.deployment, fault) >= 4)
    assert not any(handle.done() for handle in handles)
    assert {one["state"] for one in shop.statuses()} == {"serving"}
    end_fault(shop.deployment, fault)
    assert all(handle.outcome(WAIT_S).committed for handle in handles)
    # The actors have noticed the healing, instead of waiting for their calls to time out.
    until(lambda: reconnections(shop) > before)
    shop.audit()


@pytest.mark.parametrize(("replies_only", "arrives"), [(False, False), (True, True)])
def test_only_the_second_form_lets_requests_arrive(shop, replies_only, arrives):
    def reserved():
        return shop.client.query("inventory", "stock", {"sku": "85123A"}).answer()["reserved"]

    shop.audit()
    shop.client.partition("inventory", duration_ms=LONG_MS, replies_only=replies_only)
    handle = place(shop)
    until(lambda: max(one["strikes"] for one in status_of(shop, "shard-0")["timed_faults"]) >= 4)
    assert reserved() == (2 if arrives else 0)
    assert any(text.startswith("inventory is") and "partition" in text for text in advice(shop))
    shop.client.heal("inventory")
    assert handle.outcome(WAIT_S).committed
    assert not any("partition" in text for text in advice(shop))


def test_the_deployment_ends_a_fault_by_itself(shop):
    with connect(shop.deployment.place.data) as other:
        other.partition("log", duration_ms=500)
    assert place(shop).outcome(WAIT_S).committed
    assert not status_of(shop, "log")["timed_faults"]


def test_a_restarted_actor_is_still_cut_off(shop):
    fault = new_fault("shard-0", FaultKind.PARTITION)
    start_fault(shop.deployment, fault, WAIT_S)
    restart(shop, "shard-0")
    until(lambda: count_strikes(shop.deployment, fault) >= 4)
    assert status_of(shop, "shard-0")["state"] == "recovering"
    end_fault(shop.deployment, fault)
    assert place(shop).outcome(WAIT_S).committed
    restart(shop, "shard-0")
    assert place(shop).outcome(WAIT_S).committed


def test_simulated_failures_overlap_and_leave_the_lasting_ones(shop):
    shop.client.set_faults("payment", FaultSettings(latency_ms=1))
    declines = new_fault("service-payment", FaultKind.SIMULATED, decline=1)
    slow = new_fault("service-payment", FaultKind.SIMULATED, latency_ms=2)
    harmless = new_fault("service-shipping", FaultKind.SIMULATED, decline=1e-12)
    for fault in (declines, slow, harmless):
        start_fault(shop.deployment, fault, WAIT_S)
    restart(shop, "service-payment")
    assert place(shop).outcome(WAIT_S).code == "SIMULATED_DECLINE"
    assert "payment simulates faults: decline=1" in advice(shop)
    end_fault(shop.deployment, declines)
    assert place(shop).outcome(WAIT_S).committed
    struck = [bool(count_strikes(shop.deployment, one)) for one in (declines, slow, harmless)]
    assert struck == [True, True, False]
    end_fault(shop.deployment, slow)
    end_fault(shop.deployment, harmless)
    assert status_of(shop, "service-payment")["faults"] == {"latency_ms": 1}
    shop.client.set_faults("payment", None)


def test_a_crash_counts_as_a_strike_although_it_ends_the_process(shop):
    fault = new_fault("service-shipping", FaultKind.SIMULATED, crash_before=1)
    start_fault(shop.deployment, fault, WAIT_S)
    handle = place(shop)
    until(lambda: count_strikes(shop.deployment, fault))
    end_fault(shop.deployment, fault)
    assert handle.outcome(WAIT_S).committed


@pytest.mark.parametrize("is_ended_early", [False, True])
def test_a_frozen_actor_goes_on_afterwards(shop, is_ended_early):
    fault = new_fault("service-payment", FaultKind.FREEZE)
    if shop.deployment.record.is_without_ray:
        with pytest.raises(DefiniteError, match="E_CONFIG: freeze needs an actor with a process"):
            start_fault(shop.deployment, fault, 1)
        return
    pid = status_of(shop, "service-payment")["pid"]
    start_fault(shop.deployment, fault, 10 * WAIT_S if is_ended_early else 1)
    if is_ended_early:
        until(psutil.Process(pid).status, psutil.STATUS_STOPPED)
        end_fault(shop.deployment, fault)
    assert place(shop).outcome(WAIT_S).committed
    assert count_strikes(shop.deployment, fault) == 1
    assert status_of(shop, "service-payment")["pid"] == pid


def test_only_a_rehearsal_has_faults_and_only_until_its_next_start(tmp_path):
    def opened(**settings):
        return connect(tmp_path, app=APP, settings=Settings(**settings), in_process=True)

    with opened(rehearsal=True) as client:
        with pytest.raises(DefiniteError, match="there is no actor 'payments'"):
            client.partition("payments", duration_ms=1)
        with pytest.raises(DefiniteError, match="duration_ms: must be an int"):
            client.partition("payment", duration_ms=0)
        client.partition("log", duration_ms=10 * LONG_MS)
    with opened(rehearsal=True) as client:
        assert not any(one["timed_faults"] for one in client.deployment.statuses())
    with opened() as client:
        with pytest.raises(DefiniteError, match=r"E_CONFIG: .* not started for rehearsals"):
            client.partition("log", duration_ms=LONG_MS)
        # The actors refuse too, whatever a client believes.
        assert client.deployment.ask([("log", "take_fault", b"")], WAIT_S) == [b""]
