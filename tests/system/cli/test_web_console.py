# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import importlib.util
import socket
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.cli import web
from raytx.cli import web as web_commands
from raytx.web_safety.token_file import AccessToken
from system.cli.empty_deployment import data  # noqa: F401 - a fixture

SERVED = {}


@pytest.fixture
def run(data, monkeypatch):
    """Runs the command, and stores the arguments of the server instead of starting it."""

    def keep(directory, app, access, server, _points, **_options):
        SERVED.update(
            app=app,
            access=access,
            address=server.listener.getsockname(),
            certificate=server.certificate,
        )

    SERVED.clear()
    monkeypatch.setattr(web, "_run_console", keep)
    runner = CliRunner()
    commands = build_cli("raytx.actors.shop:app")
    return lambda *arguments, to=data: runner.invoke(
        commands, ["console", "--data", str(to), "--port", "0", *arguments]
    )


def test_on_loopback_the_login_can_be_turned_off(run):
    result = run("--no-login")
    assert result.exit_code == 0, result.stderr
    host, port = SERVED["address"]
    assert host == "127.0.0.1"
    assert f"http://127.0.0.1:{port}/" in result.stdout
    assert SERVED["app"] == "raytx.actors.shop:app"
    assert SERVED["access"].token is None
    assert not SERVED["access"].is_host("192.0.2.7")
    assert "token" not in result.stdout


def test_on_other_addresses_the_token_is_created_and_kept(run, data):
    first = run("--host", "0.0.0.0", "--allow-host", "Shop.example")
    assert first.exit_code == 0, first.stderr
    token = AccessToken(data / web.CONSOLE_TOKEN_FILE).text
    assert token not in first.output
    assert "unencrypted" in first.stderr
    access = SERVED["access"]
    assert access.token.matches(token)
    assert access.is_host("shop.example")
    assert access.is_host("192.0.2.7")
    again = run("--host", "0.0.0.0")
    assert token not in again.stdout
    assert str(data / web.CONSOLE_TOKEN_FILE) in again.stdout
    renewed = run("--new-token")
    assert token not in renewed.stdout
    assert not SERVED["access"].token.matches(token)
    assert "unencrypted" not in renewed.stderr


@pytest.mark.parametrize("options", [[], ["--login"]])
def test_a_login_is_required_and_a_log_gets_only_the_tokens_path(run, options):
    result = run(*options)
    token = SERVED["access"].token
    assert str(token.path) in result.stdout
    assert token.text not in result.output
    assert token.path.stat().st_mode & 0o777 == 0o600


def test_a_terminal_gets_the_link(run, monkeypatch):
    monkeypatch.setattr(web_commands, "sys", Mock(**{"stdout.isatty.return_value": True}))
    printed = run().stdout
    assert f"/#token={SERVED['access'].token.text} " in printed


def test_the_browser_gets_the_link_in_a_private_file(run, monkeypatch):
    opened = {}

    def open_browser(url):
        file = Path(urlsplit(url).path)
        opened.update(url=url, file=file, text=file.read_text(), mode=file.stat().st_mode & 0o777)

    monkeypatch.setattr(web_commands.webbrowser, "open", open_browser)
    assert run("--open").exit_code == 0
    token = SERVED["access"].token.text
    assert token not in opened["url"]
    assert f"#token={token}" in opened["text"]
    assert opened["mode"] == 0o600
    assert not opened["file"].exists()


def test_the_login_cannot_be_turned_off_beyond_loopback(run):
    result = run("--no-login", "--host", "0.0.0.0")
    assert (result.exit_code, SERVED) == (2, {})
    assert "--no-login" in result.stderr


def test_with_a_certificate_cookies_are_for_tls_only(run, tmp_path, monkeypatch):
    # Skip the check, because the certificate files do not exist.
    monkeypatch.setattr(web, "check_certificate", lambda *_: None)
    result = run(
        "--host",
        "0.0.0.0",
        "--certificate",
        str(tmp_path / "c.pem"),
        "--private-key",
        str(tmp_path / "k.pem"),
    )
    assert "https://" in result.stdout
    assert "unencrypted" not in result.stderr
    assert SERVED["access"].over_tls


def test_errors_say_what_to_do(run, tmp_path, monkeypatch):
    result = run(to=tmp_path / "absent")
    assert result.exit_code == 2
    assert result.stderr.startswith("error E_DATA_DIR: ")
    with closing(socket.create_server(("127.0.0.1", 0))) as taken:
        result = run("--port", str(taken.getsockname()[1]))
    assert result.exit_code == 2
    assert "choose another port" in result.stderr
    result = run("--host", "192.0.2.7")
    assert result.exit_code == 2
    assert result.stderr.startswith("error E_CONFIG: --host 192.0.2.7")
    result = run("--private-key", str(tmp_path / "k.pem"))
    assert result.exit_code == 2
    assert "give the matching --certificate" in result.stderr
    result = run("--certificate", str(tmp_path / "c.pem"))
    assert result.exit_code == 2
    assert "cannot load these files" in result.stderr
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    result = run()
    assert result.exit_code == 2
    assert "pip install 'raytx[console]'" in result.stderr


@pytest.mark.parametrize("host", ["127.9.9.9", "localhost"])
def test_no_loopback_address_needs_a_login(run, host):
    assert run("--no-login", "--host", host).exit_code == 0
    assert SERVED["access"].token is None
