"""A cancelled series and a schedule's `overlap`, on Ray and in one process with PostgreSQL."""

import time
from functools import partial

import pytest

from integration.magazine_app import asleep, codes_at_the_end, found, other, renew, wake
from integration.shop import running
from needs import on_postgres
from polling import WAIT_S, until
from raytx import Operator, Settings, connect
from release.reading import raytx

pytestmark = pytest.mark.gate_on_postgres

SETTINGS = Settings(shards=2)
SCHEDULED = "integration.magazine_app:scheduled_app"


@pytest.fixture(params=[pytest.param("ray", marks=pytest.mark.needs_ray), on_postgres("postgres")])
def set_up(request, tmp_path):
    """Return the data location, and a function that runs an app there."""
    if request.param == "ray":
        request.getfixturevalue("head")
        return tmp_path / "data", partial(running, tmp_path / "data", settings=SETTINGS)
    url = request.getfixturevalue("postgres_url")
    return url, lambda app: connect(url, app=app, in_process=True, settings=SETTINGS)


def test_a_cancelled_series_does_not_continue_through_other_flows(set_up) -> None:
    _, run = set_up
    with run("integration.magazine_app:app") as client:
        for name in "ab":
            child = other(f"{name}/child", renew(f"{name}/next"), waits=True)
            client.start("renew", renew(name, batch=[child], then=renew(f"{name}/then")), key=name)
            asleep(client, child.key)
        assert client.cancel(key="a", series=True).outcome(WAIT_S).committed
        (result,) = Operator(client).cancel(["b"], who="ann", series=True)
        assert result.done == "done"
        wake(client, "a/child", "b/child")
        keys = ("a/next", "a/then", "b/next", "b/then")
        assert codes_at_the_end(client) == dict.fromkeys(keys, "E_CANCELLED")


def test_a_missed_run_waits_for_the_child_that_the_status_names(set_up, monkeypatch) -> None:
    data, run = set_up
    real_ns = time.time_ns
    with monkeypatch.context() as patched:
        patched.setattr(time, "time_ns", lambda: real_ns() - 150 * 60 * 10**9)
        connect(data, app=SCHEDULED, in_process=True).close()
    with run(SCHEDULED) as client:
        (child,) = until(lambda: found(client, flow="other", sleeping=True))
        until(lambda: raytx(data, "status")["schedules"][0]["kept_open_by_key"], child.key)
        assert len(found(client, flow="renew")) == 1
        wake(client, child.key)
        until(lambda: len(found(client, flow="renew")), 2)
