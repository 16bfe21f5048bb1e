"""Clients and apps that are pickled, and clients that are dropped."""

import copy as copying
import gc
import os
import pickle
from unittest.mock import patch

import pytest

from polling import WAIT_S, until
from raytx import App, DefiniteError, IndefiniteError, Operator, connect
from raytx.actors import shop
from raytx.client import connecting, copies
from raytx.storage.engines import place_at
from system.client import club
from system.deploy.small_deployment import SmallDeployment

BOOKS = {"accounts": [{"account": "ann", "amount_minor": 1}]}


def copy_of(value):
    return pickle.loads(pickle.dumps(value))


def test_copies_share_a_connection_and_survive_their_blocks(host):
    first = copy_of(host)
    second = copy_of(copy_of(host))
    for client in first, first, second:
        with client:
            client.submit("pay", {})
    assert first._connection is second._connection is not host._connection
    assert len(second.transactions().answer()) == 3


def test_a_copy_reports_only_its_own_failures(host):
    first = copy_of(host)
    second = copy_of(host)
    Operator(host).pause(flow="pay", who="ann", reason="stocktaking")
    with second:
        until(first.submit("pay", {}, key="paused").done)
    with pytest.raises(IndefiniteError, match=r"\(paused\)"), first:
        pass


@pytest.mark.parametrize("cause", ["refusal", "end of the connection"])
def test_a_copy_that_closes_while_a_request_fails_reports_it(tmp_path, monkeypatch, cause):
    deployment = SmallDeployment(tmp_path / "data")
    copy = copies.ClientCopy(str(tmp_path / "data"))
    seen = []
    handle = copy.submit("open_books", BOOKS, key="wait")
    connection = copy._connection
    # Until the failure is noted, a hand-over on another thread must find the request unconfirmed.
    outbox = copy._outbox
    monkeypatch.setattr(outbox, "failed", lambda *_: seen.append(outbox._unconfirmed(connection)))

    async def fail():
        if cause == "refusal":
            connection._refuse(handle.number, DefiniteError("E_INVALID_KEY", "refused"))
        else:
            connection.fail("gone")

    connection.run(fail())
    deployment.stop()
    assert seen == [[handle]]


def test_no_secret_travels(host, tmp_path):
    with patch.dict(os.environ, XDG_STATE_HOME=str(tmp_path / "state")):
        place = place_at("postgresql://ann:hunter2@127.0.0.1/shop?sslpassword=hunter3")
        with patch.object(host.deployment, "place", place):
            sent = pickle.dumps(host)
    assert sent == pickle.dumps(copies.ClientCopy("postgresql://ann@127.0.0.1/shop"))


def test_a_copy_starts_nothing_and_finds_the_next_deployment(host, tmp_path):
    copy = copy_of(host)
    assert copy.submit("join", {}).outcome(WAIT_S).committed
    host.close()
    with pytest.raises(IndefiniteError, match="E_UNREACHABLE"):
        copy.submit("join", {}).outcome(WAIT_S)
    with connect(tmp_path, in_process=True):
        assert copy.submit("join", {}).outcome(WAIT_S).committed
    with pytest.raises(DefiniteError, match="does not exist on this machine"):
        copies.ClientCopy(str(tmp_path / "elsewhere")).submit("join", {})


def test_apps_and_outcomes_travel_but_handles_do_not(host):
    assert copy_of(club.app) is club.app
    assert copy_of(club.flows[1]) is club.flows[1]
    handle = host.submit(club.app.flow_named("join"), {"number": 7})
    assert copy_of(handle.outcome(WAIT_S)).value.number == 7
    with pytest.raises(TypeError, match="send its outcome"):
        copy_of(handle)


def test_the_copy_module_still_makes_real_copies():
    for original in shop.app, club.flows[1]:
        assert copying.copy(original) is not original is not copying.deepcopy(original)
    app, flow = copying.deepcopy((shop.app, club.flows[1]))
    assert app.by_service[app.services[0].name] is app.services[0] is not shop.app.services[0]
    assert flow.name == "pay"
    assert flow.run == club.pay


def test_a_copy_of_a_client_that_runs_an_app_object_submits(tmp_path):
    with connect(tmp_path, app=club.app, in_process=True) as client:
        assert copy_of(client).submit("join", {}).outcome(WAIT_S).committed


def test_a_task_can_use_an_app_without_an_import_path(tmp_path, monkeypatch):
    app = App(services=[], flows=club.flows)
    with connect(tmp_path, app=app, in_process=True) as client:
        assert copy_of(client).submit(club.flows[0], {}).outcome(WAIT_S).committed
        monkeypatch.setattr(connecting, "is_hosted", lambda _: False)
        monkeypatch.setattr(connecting, "is_ray_worker", lambda: True)
        with connect(tmp_path, app=copy_of(app)) as joined:
            assert joined.submit("join", {}).outcome(WAIT_S).committed


def test_dropped_clients_are_freed_after_their_answers(tmp_path):
    deployment = SmallDeployment(tmp_path)
    threads = []
    for _ in range(3):
        client = connect(tmp_path)
        threads.append(client._connection._thread)
        client.submit("open_books", BOOKS)
    del client
    until(lambda: not any(thread.is_alive() for thread in threads))
    assert len(set(deployment.ways.shards["shard-0"].submitted)) == 3
    deployment.stop()


def test_one_dropped_client_keeps_an_embedded_deployment(host, tmp_path):
    clients = [connect(tmp_path) for _ in range(4)]
    threads = [client._connection._thread for client in clients]
    sleeper = clients.pop().submit("pay", {}, key="fee")
    answers = [clients.pop().query("desk", "echo", {"number": 7}) for _ in range(3)]
    assert [handle.answer()["number"] for handle in answers] == [7] * 3
    host.close()
    until(lambda: sum(thread.is_alive() for thread in threads) == 2)
    assert sleeper.cancel().outcome(WAIT_S).code == "E_CANCELLED"
    del sleeper
    until(lambda: (gc.collect(), sum(thread.is_alive() for thread in threads))[1] == 1)
    assert host.deployment.serves()
    copies.CLIENTS._keepers.pop(host.deployment.data_dir).close()
