"""Workers on Ray and PostgreSQL. `simulation/databases/test_workers.py` has their failures."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from databases.bank_runs import rows_of
from databases.banks import new_database, sql, transfer
from databases.deciders import DECIDING_SEAL
from databases.stacks import Plain
from integration.user_programs import run_raytx
from polling import WAIT_S, until
from raytx import connect
from raytx.actors.runtime.databases.attributes import ignored_attributes, workers_of
from raytx.actors.runtime.databases.protocol import jobs
from raytx.lending.loan import LOAN
from silencing_proxy import SilencingProxy, in_background, socket_of

SOURCE = (Path(__file__).parents[1] / "workers_app.py").read_text()


@pytest.mark.parametrize(
    ("workers", "lanes"),
    [
        *((own, 8) for own in (0, -1, 9, True, 2.0, "secret", ["secret"], ThreadPoolExecutor)),
        (lambda self: 3, 8),
        (property(lambda self: 32), 16),
        (65, 99),
    ],
)
def test_an_unusable_value_is_named_and_counts_as_unset(workers, lanes):
    service = type("Shop", (Plain,), {"workers": workers, "connections_max": lanes})()
    (problem,) = ignored_attributes(service)
    assert workers_of(service) == 1
    assert problem.startswith("`workers` is ignored")
    assert "secret" not in problem


@pytest.mark.parametrize(("workers", "count"), [(None, 1), (16, 16), (property(lambda _: 2), 2)])
def test_a_usable_value_is_accepted(workers, count):
    service = type("Shop", (Plain,), {"workers": workers})()
    assert workers_of(service) == count
    assert list(ignored_attributes(service)) == []


def test_the_in_process_mode_starts_no_workers(rig):
    rig.east.workers = 4
    assert rig.run(transfer, 1).committed
    assert not any("worker" in name for name in rig.client.deployment.actor_names)


@pytest.mark.parametrize(("decision", "expected"), [("COMMIT", ["called"]), ("ROLLBACK", [])])
def test_callbacks_follow_a_decision_of_another_process(url, steps_of, decision, expected):
    steps = steps_of(Plain(url))
    calls = []
    steps.run(lambda _: LOAN.get().callbacks.append(lambda: calls.append("called")))
    assert steps.seal() is None
    job = jobs.CallBack(tuple(steps.shared.sealed))
    assert steps._lane.do(job) == list(job.votes)
    assert calls == []
    gid = sql(url, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
    sql(url, f"{decision} PREPARED '{gid}'")
    assert steps._lane.do(job) == []
    assert steps._lane.do(job) == []
    assert calls == expected


@pytest.mark.needs_ray
def test_a_reload_adds_workers_that_run_existing_code(url, tmp_path, monkeypatch):
    def raytx(*words):
        return run_raytx(code, *words, "--data", tmp_path / "data")

    def has_callbacks():
        return client.deployment.ask([("service-site", "has_callbacks", b"")], WAIT_S) == [b"1"]

    def post_runs_in_workers():
        posts.append(f"news {len(posts)}")
        assert post(client, "spam").code == "UNWANTED"
        return worker_pids(client).issuperset(post(client, posts[-1]).value)

    monkeypatch.setenv("RAYTX_SITE_URL", url)
    monkeypatch.setenv("CALLBACKS", str(tmp_path))
    code = tmp_path / "code"
    posts = []
    code.mkdir()
    (code / "posts.py").write_text(SOURCE)
    with ExitStack() as stack:
        stack.callback(raytx, "down")
        raytx("up", "--app", "posts:app", "--no-dashboard")
        (code / "posts.py").write_text(SOURCE.replace("ENGINE_WORKERS = 1", "ENGINE_WORKERS = 2"))
        raytx("reload")
        with connect(tmp_path / "data", start=False) as client:
            # A service runs the handlers itself until it has reached a worker.
            until(post_runs_in_workers)
            until(has_callbacks)
        (tmp_path / "go").touch()
    assert {path.stem for path in tmp_path.glob("*.done")} == set(posts)
    assert sql(url, "SELECT array_agg(name ORDER BY name) FROM notes") == sorted(posts)


@pytest.mark.needs_ray
def test_a_workers_callbacks_run_once_whatever_happens_to_a_last_commit(
    server, tmp_path, monkeypatch
):
    def raytx(*words):
        return run_raytx(code, *words, "--data", tmp_path / "data")

    def runs_in_a_worker(name):
        return post(client, name).value in worker_pids(client)

    def post_with_a_cut(name, *, is_delivered):
        links = []

        def arm(link):
            link.passes_trigger = is_delivered
            link.trigger = DECIDING_SEAL
            links.append(link)

        proxy.prepare = arm
        for link in proxy.open_links():
            arm(link)
        posted = in_background(lambda: runs_in_a_worker(name))
        held, *_ = until(lambda: [link for link in links if link.trigger is None])
        proxy.prepare = lambda _link: None
        for link in links:
            link.trigger = None
        if is_delivered:
            until(lambda: sql(url, f"SELECT id FROM posts WHERE name = '{name}'"))
        held.close()
        assert posted.result(WAIT_S)

    url = new_database(server, "CREATE TABLE posts (id serial, name text)")
    code = tmp_path / "code"
    callbacks = tmp_path / "callbacks"
    code.mkdir()
    shutil.copy((Path(__file__).parents[1] / "deciding_site.py"), code)
    with SilencingProxy(socket_of(server)) as proxy, ExitStack() as stack:
        database = sql(url, "SELECT current_database()")
        monkeypatch.setenv("RAYTX_SITE_URL", proxy.postgres_url(database))
        monkeypatch.setenv("CALLBACKS", str(callbacks))
        stack.callback(raytx, "down")
        raytx("up", "--app", "deciding_site:app", "--no-dashboard")
        client = stack.enter_context(connect(tmp_path / "data", start=False))
        until(lambda: runs_in_a_worker("first"))
        post_with_a_cut("answer", is_delivered=True)
        post_with_a_cut("commit", is_delivered=False)
    posts = dict(rows_of(url, "SELECT name, id FROM posts"))
    # The run whose commit was lost has used up an id.
    assert posts["commit"] == posts["answer"] + 2
    due = [line for (line,) in rows_of(url, "SELECT name || ' ' || id FROM posts")]
    assert sorted(callbacks.read_text().splitlines()) == due


def post(client, name):
    """Submit by name, because the apps configure Django, and this process must not import them."""
    return client.submit("post", name, deadline_ms=120_000).outcome(WAIT_S)


def worker_pids(client):
    return {one["pid"] for one in client.deployment.statuses() if "worker" in one["name"]}
