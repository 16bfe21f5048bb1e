"""Clients and commands beside a deployment that runs, or ran, on another machine."""

import asyncio
import threading
from contextlib import ExitStack, closing
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from databases.incidents import purchase
from polling import async_until
from raytx import connect
from raytx.admin.health.deployment_rules import standbys
from raytx.admin.health.observation import Observed
from raytx.cli.main import cli
from raytx.deploy import gateway_client
from raytx.deploy.databases.settle import free_rows
from raytx.errors import DefiniteError
from raytx.rpc.framing import encode
from raytx.rpc.gateway import ForwardedCall, Gateway
from raytx.rpc.open_port import OpenPort
from raytx.storage.postgres import lease, place
from raytx.wire.address import ActorAddress

UP = ("up", "--foreground", "--listen", "127.0.0.1:0")


def gateway(leads):
    port = OpenPort("127.0.0.1:0", {})
    return closing(Gateway(ExitStack, lambda _: [], str, port=port, leads=leads))


@pytest.mark.parametrize("fault", ["frozen", "cut off", "frozen from the start"])
async def test_a_client_leaves_a_replaced_replica_that_never_hangs_up(
    contender, monkeypatch, fault
):
    monkeypatch.setattr(gateway_client, "LEADS_S", 0.01)
    monkeypatch.setattr(gateway_client, "CONNECT_S_MAX", 3_600)
    is_well = threading.Event()
    runs = []
    with (
        gateway(is_well.is_set if fault == "cut off" else is_well.wait) as old,
        gateway(lambda: True) as new,
        ExitStack() as stack,
    ):
        stack.callback(is_well.set)
        active = contender().lead(gateway=old.address, is_switching=True)
        client = gateway_client.GatewayTransport(
            active.place, active.record, runs.append, pytest.fail, stays=True
        )
        stack.callback(client.close)
        entering = asyncio.create_task(client.enter())
        await asyncio.sleep(0.01)
        if fault != "frozen from the start":
            is_well.set()
            await entering
            is_well.clear()
        successor = contender().lead(gateway=new.address)
        await async_until(lambda: runs, [successor.record])
        await entering


def test_requests_wait_while_a_standby_may_be_taking_over():
    doubts = [False, True, True]
    ports = Mock()
    ports().call = AsyncMock(side_effect=lambda _: b"early" if doubts else b"after the wait")
    with closing(Gateway(lambda: ports, lambda _: [], str, may_be_replaced=doubts.pop)) as relay:
        call = encode(ForwardedCall("shard-0", "exchange", b""))
        assert gateway_client.ask(relay.address, [("call", call)], 60) == [b"after the wait"]


@pytest.mark.parametrize(
    ("words", "refusal"),
    [
        (["reload"], "replace the instances"),
        ([*UP, "--restored"], "raytx down"),
        ([*UP, "--paused"], "raytx down"),
        ([*UP, "--address", "127.0.0.1:1"], "omit --address"),
        ([*UP, "--data", "folder"], "PostgreSQL URL"),
        ([*UP, "--listen", ""], "lacks a host"),
        (["up", "--listen", "127.0.0.1:0"], "give --foreground"),
        (["up", "--certificate", "any.pem"], "give --listen"),
        (["up", "--advertise", "orders:7400"], "give --listen"),
        (["up", "--log-format", "json"], "only with --foreground"),
        ([*UP, "--no-inherit"], "give --app"),
        ([*UP, "--listen", "0.0.0.0:7400"], "add --advertise"),
        *(
            ([*UP, "--advertise", address], "--advertise: clients cannot connect")
            for address in ("", "orders", "orders:0", "0.0.0.0:7400", "[::]:7400", "http://a:1")
        ),
    ],
)
def test_commands_that_do_not_suit_replicas_say_what_to_do(contender, monkeypatch, words, refusal):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    result = CliRunner().invoke(cli, words, env={"RAYTX_DATA": contender().lead().place.data})
    assert result.exit_code == 2
    assert refusal in " ".join(result.output.split())


@pytest.mark.parametrize(("state", "is_paused"), [("serving", True), ("stopped", False)])
def test_new_replicas_are_paused_until_the_inspection_is_stopped(
    contender, monkeypatch, state, is_paused
):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    start = Mock(side_effect=SystemExit)
    monkeypatch.setattr("raytx.deploy.start_stop.bring_up", start)
    first = contender().lead(state=state, later_settings={"paused": True})
    CliRunner().invoke(cli, [*UP, "--app", "tallies:app", "--data", first.place.data])
    _, _, settings = start.call_args.args
    assert settings.paused is is_paused


@pytest.mark.parametrize(
    ("words", "shards", "told"),
    [
        ([], 3, "the last start has set --app tallies:app, shards=3, log_level=OFF;"),
        (["--app", "a:b", "--shards", "2"], 2, "the last start has set log_level=OFF;"),
        (["--app", "a:b", "--no-inherit"], 1, "has set: shards=3, log_level=OFF\n"),
    ],
)
def test_a_replica_names_the_settings_of_the_last_start(  # noqa: PLR0917
    contender, monkeypatch, capfd, words, shards, told
):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    start = Mock(side_effect=SystemExit)
    monkeypatch.setattr("raytx.deploy.start_stop.bring_up", start)
    first = contender().lead(settings={"shards": 3, "log_level": "OFF", "metrics_ms": 5_000})
    CliRunner().invoke(cli, [*UP, *words, "--data", first.place.data])
    assert start.call_args.args[2].shards == shards
    assert told in capfd.readouterr().err


def test_clients_get_the_advertised_address_which_the_replica_itself_does_not_need():
    port = OpenPort("127.0.0.1:0", {}, advertise="orders.invalid:7400")
    with closing(Gateway(ExitStack, lambda _: [], str, port=port)) as relay:
        assert relay.address.host == "orders.invalid"
        assert relay.address.port == 7400
        inside = port.from_inside(relay.address)
        by_name = replace(inside, host="localhost")
        for address in (inside, by_name):
            assert gateway_client.ask(address, [("leads", 0)], 60) == [b"1"]


def test_serve_can_be_kept_from_starting_a_deployment(postgres_url):
    result = CliRunner().invoke(cli, ["serve", "--no-start", "--port", "0", "--data", postgres_url])
    assert result.exit_code == 3
    assert "no deployment runs" in result.output


def test_status_warns_until_a_fit_standby_exists(contender):
    active = contender().lead()

    def warnings():
        return [one.what for one in standbys(Observed(actors=[], replicas=active.place.replicas()))]

    assert warnings() == ["no standby is ready to take over"]
    contender().look()
    assert warnings() == []
    contender(False).look()
    assert "cannot take over" in warnings()[0]


@pytest.mark.parametrize("options", [{"in_process": True}, {}, {"start": False}])
@pytest.mark.parametrize("in_process", [True, False])
def test_a_second_machine_gets_advice_that_works(contender, monkeypatch, options, in_process):
    monkeypatch.setattr(place, "SILENT_S_MAX", 3_600)
    socket = ActorAddress("", b"", path="\0raytx-none")
    first = contender().lead(on_cluster=False, keeper=False, in_process=in_process, gateway=socket)
    with pytest.raises(DefiniteError, match=r"only that machine.*stop the programs") as refused:
        connect(first.place.data, app="tallies:app", **options)
    assert ("Ray" in refused.value.message) is not in_process


@pytest.fixture
def prepared(rig, ops, postgres_url):
    """A killed deployment has left an undecided order prepared in both banks."""
    rig.data = postgres_url
    with ops.stalled():
        ops.kill()


@pytest.mark.usefixtures("prepared")
@pytest.mark.parametrize("has_replicas", [False, True])
def test_settle_does_not_wait_for_a_lost_machine_to_decide(
    rig, ops, contender, monkeypatch, has_replicas
):
    last = ops.place.record()
    lost = contender()
    lost.record = replace(lost.record, definitions=last.definitions, services=last.services)
    lost.lead(on_cluster=has_replicas)
    monkeypatch.setattr(lease, "LEASE_S", 0)
    monkeypatch.setattr(place, "SILENT_S_MAX", 1)
    if has_replicas:
        assert "raytx down" in ops.command("settle", exit_code=1, as_json=False)
        lost.close()
        ops.command("down", exit_code=1)
    ops.command("settle")
    assert rig.prepared() == [0, 0]


def test_unfit_code_frees_the_rows_without_losing_the_order(prepared, rig, ops):
    assert free_rows(ops.place, rig.app)
    assert rig.prepared() == [0, 0]
    assert rig.balances() == [100, 100]
    assert rig.run(purchase, key="order").value == [110, 90]
    assert rig.balances() == [90, 110]
    assert rig.cards.calls.count("commit card") == 1
    assert ops.violations() == []
