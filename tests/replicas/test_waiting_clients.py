"""A client says why its requests wait, and a lazy one starts without a deployment."""

import shutil
import sys
from contextlib import ExitStack
from importlib import import_module

import pytest

from polling import WAIT_S, until
from raytx import connect
from raytx.deploy import gateway_client
from raytx.deploy.code_copy import copy_code
from raytx.deploy.connection.attachment import import_deployed
from raytx.deploy.gateway_client import WaitReason
from raytx.errors import DefiniteError, IndefiniteError
from raytx.storage.engines import place_at
from raytx.storage.place import stopped
from raytx.storage.postgres.reader_pool import _close_idle, borrowed
from raytx.testing.postgres_server import PostgresServer
from raytx.wire.address import ActorAddress

APP = "tallies:app"
NOBODY = ActorAddress("gone", b"token", host="127.0.0.1", port=1)


@pytest.fixture(autouse=True)
def no_quiet_period(monkeypatch):
    monkeypatch.setattr(gateway_client, "ABSENT_S", 0.0)


@pytest.fixture
def own_server(postgres_installed):
    with PostgresServer(fsync="off") as server:
        yield server


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


def lazy_client(stack, url, **options):
    client = connect(url, start=False, lazy=True, **options)
    stack.callback(client._close_and_log, timeout_s=0)
    return client


def error_of(wait):
    with pytest.raises(IndefiniteError, match="E_PENDING") as pending:
        wait(0.01)
    return pending.value.message


def web_role(server, tables):
    server.sql("CREATE ROLE web LOGIN")
    server.sql("GRANT USAGE ON SCHEMA raytx TO web")
    server.sql(f"GRANT SELECT ON {', '.join(f'raytx.{table}' for table in tables)} TO web")
    return server.url.replace("//postgres@", "//web@")


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        ("no active replica", "no standby has taken over"),
        ("stopped", "no deployment runs"),
        ("newer release", "upgrade raytx"),
        ("refused login", "not permitted to log in"),
        ("no database", "the database cannot be read"),
    ],
)
def test_the_log_says_why_once_and_every_timeout_repeats_it(  # noqa: PLR0917
    own_server, contender, stack, caplog, cause, reason
):
    gone = stack.enter_context(contender(url=own_server.url).lead(gateway=NOBODY))
    client = lazy_client(stack, web_role(own_server, ["deployment", "catalog"]), app=APP)
    if cause == "stopped":
        gone.place.hand_over(stopped(gone.record))
    elif cause == "newer release":
        with borrowed(gone.place.url) as connection:
            connection.script("UPDATE deployment SET schema = schema + 100")
    elif cause == "refused login":
        own_server.sql("ALTER ROLE web NOLOGIN")
        own_server.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename='web'")
    elif cause == "no database":
        gone.close()
        own_server.stop()
    submitted = client.submit("add", {})
    waits = (
        submitted.outcome,
        submitted.accepted().answer,
        submitted.applied().answer,
        client.start("add", {}, key="started").answer,
        client.lookup(key="earlier").outcome,
    )
    for wait in waits:
        until(lambda: reason in error_of(wait))  # noqa: B023
        assert "continues" not in error_of(wait)
        assert "may not have been sent" in error_of(wait)
    until(lambda: reason in caplog.text)
    assert len(caplog.messages) == len(set(caplog.messages))


def test_a_short_outage_is_not_logged_and_a_long_one_is_logged_once(caplog):
    quick = WaitReason(3_600)
    long = WaitReason(-1)
    for reason in (quick, long):
        for _ in range(3):
            reason.note("it is down")
        reason.clear()
    assert [text.partition(",")[0] for text in caplog.messages] == [
        "requests wait",
        "the client is connected again",
    ]


@pytest.mark.parametrize("app", [APP, None])
@pytest.mark.parametrize("is_database_down", [True, False])
def test_a_lazy_client_works_once_the_deployment_runs(own_server, stack, app, is_database_down):
    if is_database_down:
        own_server.stop()
    # Under this spelling, the client cannot find the deployment within this process.
    client = lazy_client(stack, f"{own_server.url}&port=5432", app=app)
    early = client.submit("add", {})
    if is_database_down:
        own_server.start()
    stack.enter_context(connect(own_server.url, app=APP, in_process=True))
    stack.callback(client.close)
    assert early.outcome(WAIT_S).value == 1
    assert client.query("tally", "total").answer() == 1


def test_a_lazy_client_sends_nothing_to_another_app(own_server, stack):
    client = lazy_client(stack, f"{own_server.url}&port=5432", app="raytx.actors.shop:app")
    early = client.lookup(key="any")
    stack.enter_context(connect(own_server.url, app=APP, in_process=True))
    with pytest.raises(IndefiniteError, match="runs 'tallies:app', not 'raytx"):
        early.outcome(WAIT_S)


def test_a_lazy_client_is_lazy_in_a_forked_worker_too(own_server, stack):
    own_server.stop()
    client = lazy_client(stack, own_server.url, app=APP)
    stack.callback(client._connection.close)
    client.leave_to_parent()
    until(lambda handle=client.submit("add", {}): "database" in error_of(handle.outcome))  # noqa: B008


@pytest.mark.parametrize(
    ("url", "options", "refusal"),
    [
        ("postgresql://db:port/orders", {"start": False, "lazy": True}, "must have the form"),
        ("postgresql:///orders", {"lazy": True}, "also pass start=False"),
        ("postgresql:///orders", {"start": False, "lazy": "yes"}, "True or False"),
    ],
)
def test_a_mistake_is_not_waited_for(url, options, refusal):
    with pytest.raises(DefiniteError, match=refusal):
        connect(url, **options)


def test_the_smallest_role_of_the_manual_submits_but_cannot_read_the_log(own_server, stack, caplog):
    stack.enter_context(connect(own_server.url, app=APP, in_process=True))
    url = web_role(own_server, ["deployment", "catalog", "code", "notes"])
    _close_idle()
    client = connect(url, start=False)
    stack.callback(client._close_and_log, timeout_s=0)
    assert client.submit("add", {}, key="one").outcome(WAIT_S).value == 1
    assert client.cancel(key="one").outcome(WAIT_S).committed
    assert client.query("tally", "total").answer() == 1
    # Only the log shows whether a key that is already in use belongs to a start.
    started = client.start("add", {}, key="one")
    until(lambda: "permission denied" in error_of(started.answer))
    until(lambda: "permission denied" in caplog.text)


def test_an_unrelated_module_with_the_apps_name_is_named(contender, tmp_path, monkeypatch):
    active = contender()
    deployed = import_module("tallies")
    source = tmp_path / "deployed"
    source.mkdir()
    shutil.copy(deployed.__file__, source)
    code = copy_code(active.place.path, deployed.app, str(source))
    active.lead(code=code.digest)
    (tmp_path / "tallies.py").write_text("app = object()\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "tallies")
    with pytest.raises(DefiniteError, match=rf"{tmp_path}.*same name.*rename one"):
        import_deployed(place_at(active.place.data), active.record, APP)
