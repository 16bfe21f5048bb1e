"""Who can log in to a private server, and what its environment cannot change."""

import os
import pwd
import subprocess
import tempfile

import psycopg
import pytest

from raytx import DefiniteError
from raytx.testing import postgres_server, temporary_databases
from raytx.testing.private_databases.guarded_server import TemporaryServer
from raytx.testing.private_databases.reserved_login import reserved_login

pytestmark = pytest.mark.usefixtures("postgres_installed")
as_root = pytest.mark.skipif(os.getuid() != 0, reason="only root runs the server as another user")
DUMP = """\ufeff\\restrict Ab3 \t\r
CREATE TABLE public.stock (count int);
INSERT INTO public.stock VALUES (7);
GRANT SELECT ON TABLE public.stock TO reporting;
\\unrestrict Ab3
"""
LIBPQ = {
    "PGPORT": "1",
    "PGHOST": "/nonexistent",
    "PGUSER": "stranger",
    "PGSERVICE": "missing",
    "PGSSLMODE": "require",
    "PGCHANNELBINDING": "require",
    "PGOPTIONS": "-c default_transaction_read_only=on",
    "PGDATESTYLE": "nonsense",
}


def test_a_dump_fills_a_database_whatever_the_environment_says(monkeypatch, tmp_path):
    awkward = tmp_path / ("a & b" * 20)
    awkward.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(awkward))
    for name, value in LIBPQ.items():
        monkeypatch.setenv(name, value)
    with temporary_databases(stock=DUMP) as urls, psycopg.connect(urls["stock"]) as database:
        assert database.execute("DELETE FROM stock RETURNING count").fetchall() == [(7,)]
    assert LIBPQ.items() <= os.environ.items()


def test_a_nul_does_not_cut_a_schema_short():
    with pytest.raises(DefiniteError, match="line 2 has a NUL"), temporary_databases(a=";\n\0;"):
        pass


def test_the_port_needs_the_password():
    login = reserved_login()
    with TemporaryServer(login).running() as server:
        url = login.url_for("SHOP", "").rpartition("/")[0] + "/postgres"
        psycopg.connect(url).close()
        with pytest.raises(psycopg.OperationalError, match="password"):
            psycopg.connect(url.replace(login.password, "wrong"))
    assert not server.directory.exists()


@as_root
def test_another_process_of_the_servers_user_cannot_log_in():
    nobody = pwd.getpwnam("nobody")
    account = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
    with TemporaryServer().running() as server:
        command = [postgres_server.find_programs() / "psql", "-Xc", "SELECT 1", server.url]
        subprocess.run(command, check=True, capture_output=True)
        other = subprocess.run(command, check=False, capture_output=True, cwd="/", **account)
    assert b"Permission denied" in other.stderr


@as_root
def test_programs_that_only_root_can_run_are_explained(monkeypatch, tmp_path):
    tmp_path.chmod(0o700)
    (tmp_path / "initdb").touch(0o755)
    monkeypatch.setattr(postgres_server, "find_programs", lambda: tmp_path)
    with pytest.raises(DefiniteError, match="`nobody` may not run"), temporary_databases(a=""):
        pass
