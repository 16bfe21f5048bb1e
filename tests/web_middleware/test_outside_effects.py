"""If a test asks, the middleware lists what a request does outside its database."""

import os
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading

import pytest

from web_middleware.sites import STACKS, note

# It fails if a production request installs any hook.
UNASKED = """
import socket, sys
hooks = []
sys.addaudithook(lambda event, _: event == "sys.addaudithook" and hooks.append(event))
from web_middleware.sites import Site, note
with Site("flask psycopg", sys.argv[1]) as site:
    site.attempt(lambda _: site.execute(note("a")))
    assert site.commit() == ["a"] and not hooks and "send" not in vars(socket.socket)
    site.attempt(lambda _: site.execute(note("a")), lists_effects=True)
    assert hooks and "send" in vars(socket.socket)
"""


def effects_of(site, work):

    def write_and_work(_):
        site.execute(note("a"))
        work()

    answer = site.attempt(write_and_work, lists_effects=True)
    assert site.abort() == []
    assert all(request == "POST /jobs/0" for request, *_ in answer["effects"])
    assert all("test_outside_effects.py, line" in place for *_, place in answer["effects"])
    return [f"{action} {target}" for _, action, target, _ in answer["effects"]]


@pytest.mark.parametrize("stack", STACKS)
def test_the_database_and_temporary_files_are_no_effects(site_of, stack):
    def work():
        with tempfile.NamedTemporaryFile() as file, tempfile.TemporaryDirectory():
            file.write(b"scratch")

    assert effects_of(site_of(stack), work) == []


@pytest.mark.parametrize("stack", ["flask psycopg", "fastapi asyncpg", "django asgi"])
def test_files_are_listed(site_of, tmp_path, stack):
    def work():
        (tmp_path / "old").unlink()
        (tmp_path / "talk.pycon").unlink()
        (tmp_path / "kept").write_text("changed")
        (tmp_path / "draft").write_text("new")
        (tmp_path / "draft").rename(tmp_path / "new")
        shutil.rmtree(tmp_path / "folder")
        sqlite3.connect(tmp_path / "jobs.db").close()

    (tmp_path / "folder").mkdir()
    for name in ("old", "talk.pycon", "kept", "folder/inner"):
        (tmp_path / name).touch()
    assert [line.replace(f"{tmp_path}/", "") for line in effects_of(site_of(stack), work)] == [
        *("deletes the file old", "deletes the file talk.pycon"),
        *("changes the file kept", "creates the file new"),
        *("deletes the folder folder", "opens the SQLite database jobs.db"),
    ]


def test_programs_are_listed_without_their_arguments(site_of):
    def work():
        subprocess.run(["true", "secret"], check=True)
        subprocess.run("TOKEN=secret test secret", shell=True, check=True)
        os.system(": secret")

    assert effects_of(site_of("flask psycopg"), work) == [
        f"runs the program {name}" for name in ("true", "test", ":")
    ]


def test_a_send_on_an_old_connection_or_in_a_thread_is_listed(site_of):
    def work():
        queue.sendall(b"job")
        thread = threading.Thread(target=lambda: stats.sendto(b"1", address))
        thread.start()
        thread.join()

    with (
        socket.create_server(("127.0.0.1", 0)) as broker,
        socket.create_connection(broker.getsockname()) as queue,
        socket.socket(type=socket.SOCK_DGRAM) as stats,
    ):
        stats.bind(("127.0.0.1", 0))
        address = stats.getsockname()
        site = site_of("flask psycopg")
        assert effects_of(site, work) == [
            "sends to {}:{}".format(*one.getsockname()) for one in (broker, stats)
        ]

        def write_and_work(_):
            site.execute(note("a"))
            work()

        assert site.attempt(write_and_work)["effects"] == []


def test_nothing_is_hooked_until_a_test_asks(url):
    paths = {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", UNASKED, url], env=os.environ | paths, check=True)


def test_the_hooks_are_installed_on_a_socket_class_that_another_library_has_replaced():
    """gevent and eventlet do that."""
    program = (
        "import socket, ssl\n"
        "socket.socket = type('GreenSocket', (socket.socket,), {})\n"
        "from raytx_web.outside_effects import OutsideEffects\n"
        "OutsideEffects()\n"
        "assert 'send' in vars(socket.socket)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
