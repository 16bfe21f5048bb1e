"""The middleware under gunicorn and uvicorn, with several workers, behind PgBouncer."""

import base64
import os
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx2
import psutil
import pytest
from psycopg.conninfo import conninfo_to_dict

from child_processes import ChildProcess
from polling import WAIT_S, until
from postgres_storage.pgbouncer import pgbouncer
from raytx_web import after_commit
from signals import send_signal
from web_middleware.coordinator import SECRET, Coordinator, request
from web_middleware.sites import note

HERE = Path(__file__).parent
GUNICORN = "gunicorn --workers 2 --no-control-socket --bind fd://{fd} served_apps:"
UVICORN = "uvicorn --workers 2 --no-access-log --fd {fd} --factory served_apps:"
COMMANDS = {
    "flask": GUNICORN + "flask_app() --preload",
    "django wsgi": GUNICORN + "django_wsgi()",
    "fastapi": UVICORN + "fastapi_app",
    "django asgi": UVICORN + "django_asgi",
}
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"


@contextmanager
def serving(command: str, url: str):
    """Yield the server's main process and a client."""
    at = conninfo_to_dict(url)
    environment = {
        "SHOP_URL": f"postgresql://shop@/postgres?host={at['host']}&port={at.get('port', 5432)}",
        "SHOP_SECRET": SECRET,
        "PYTHONPATH": os.pathsep.join(map(str, (HERE, HERE.parents[1] / "web"))),
    }
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = [sys.executable, "-m", *command.format(fd=listener.fileno()).split()]
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with (
            ChildProcess(
                arguments, env=os.environ | environment, pass_fds=[listener.fileno()]
            ) as main,
            httpx2.Client(base_url=address, timeout=WAIT_S, trust_env=False) as http,
        ):
            yield main, http
            send_signal(main, signal.SIGTERM)


def worker_of(answer: dict) -> psutil.Process:
    return psutil.Process(int(base64.b64decode(answer["responses"][0]["body"])))


def commit_while_all_workers_wait(raytx: Coordinator) -> None:
    raytx.prepare(request("/add/a"))
    with ThreadPoolExecutor() as clients:
        waiting = [clients.submit(raytx.http.post, "/add/a") for _ in range(2)]
        until(lambda: raytx.other.execute(WAITING).fetchone(), (2,))
        raytx.finish("COMMIT")
    assert [sent.result().status_code for sent in waiting] == [200, 200]
    until(raytx.notes, ["a", "after a"])


@pytest.mark.parametrize("name", COMMANDS)
def test_commits_aborts_a_killed_worker_and_a_graceful_shutdown(server, url, name):
    with (
        pgbouncer(server, url, pool_mode="transaction") as pooled,
        serving(COMMANDS[name], pooled) as (main, http),
        Coordinator(url, http) as raytx,
    ):
        commit_while_all_workers_wait(raytx)
        raytx.prepare(request("/add/aborted", body=b"x" * 1_000_000))
        assert http.post("/add/b").is_success
        raytx.finish("ROLLBACK")
        until(raytx.notes, ["a", "after a", "after b", "b"])
        send_signal(worker_of(raytx.prepare(request("/add/killed"))), signal.SIGKILL)
        raytx.finish("COMMIT")
        with httpx2.Client(base_url=http.base_url, timeout=WAIT_S, trust_env=False) as raytx.http:
            worker = worker_of(raytx.prepare(request("/add/last")))
        send_signal(main, signal.SIGTERM)
        with suppress(psutil.TimeoutExpired):
            worker.wait(1)
        raytx.finish("COMMIT")
        main.wait(WAIT_S)
        assert raytx.notes() == ["a", "after a", "after b", "after last", "b", "killed", "last"]


def test_a_prepared_request_and_its_callback_survive_a_crash_of_the_database(server, url, site_of):
    site = site_of("flask psycopg2")
    calls = []

    def write_with_callback(_):
        site.execute(note("a"))
        after_commit(lambda: calls.append("called"))

    site.run(write_with_callback)
    with server.crashing():
        pass
    with Coordinator(url, site.http) as raytx:
        raytx.finish("COMMIT", site.raytx.name)
        site.join.close()
        assert raytx.notes() == ["a"]
        assert calls == ["called"]
