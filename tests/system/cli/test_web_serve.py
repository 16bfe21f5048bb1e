"""How `raytx serve` interprets its options; the server itself is not started."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.cli import web
from raytx.client import connecting
from raytx.serve import app as app_module
from system.cli.empty_deployment import data  # noqa: F401 - a fixture

TOKEN = "t" * 40
SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


class Client:
    def _close_and_log(self):
        return None


@pytest.fixture
def run(data, monkeypatch):  # noqa: F811
    """Runs the command, and returns its result and the app that it would serve."""

    def command(*arguments, **environment):
        served = {}

        def connect(directory, **options):
            served.update(directory=directory, **options)
            return Client()

        def create_app(_, **options):
            served.update(options)
            state = SimpleNamespace(end_waits=None, webhook_sockets=0, follow_token=lambda _: None)
            return SimpleNamespace(state=state)

        monkeypatch.setattr(connecting, "connect", connect)
        monkeypatch.setattr(app_module, "create_app", create_app)
        monkeypatch.setattr(
            web, "run_server", lambda _, server, **__: served.update(at=server.listener)
        )
        monkeypatch.setattr(web, "gc", SimpleNamespace(collect=int, freeze=int))
        result = CliRunner(env={"RAYTX_TOKEN": None, "RAYTX_WEBHOOK_SECRET": None}).invoke(
            build_cli("raytx.actors.shop:app"),
            ["serve", "--data", str(data), "--port", "0", *arguments],
            env=environment,
        )
        return result, served

    return command


def test_a_token_is_generated_kept_and_not_logged(run, data):  # noqa: F811
    result, served = run()
    file = data / "api.token"
    assert served["token"] == file.read_text() == run("--login")[1]["token"]
    assert file.stat().st_mode & 0o777 == 0o600
    assert str(file) in result.stdout
    assert served["token"] not in result.output
    assert run("--host", "0.0.0.0")[0].exit_code == 2
    assert run("--host", "0.0.0.0", "--no-login", RAYTX_TOKEN=TOKEN)[0].exit_code == 2
    assert run("--no-login", RAYTX_TOKEN=TOKEN)[1]["token"] == TOKEN


def test_on_loopback_the_token_can_be_turned_off(run, data):  # noqa: F811
    result, served = run("--no-login")
    assert result.exit_code == 0, result.stderr
    assert "http://127.0.0.1:" in result.stdout
    assert served["directory"] == data
    assert served["app"] == "raytx.actors.shop:app"
    assert served["token"] is None
    assert served["webhooks"] == {}


def test_other_addresses_need_a_token(run, tmp_path):
    result, served = run("--host", "0.0.0.0")
    assert result.exit_code == 2
    assert served == {}
    assert "need a token; give --tokens or --token-file, or set RAYTX_TOKEN" in result.stderr
    (tmp_path / "token").write_text(f"{TOKEN}\n")
    result, served = run("--token-file", str(tmp_path / "token"))
    assert result.exit_code == 0
    assert served["token"] == TOKEN
    assert TOKEN not in result.output
    result, served = run(RAYTX_TOKEN=TOKEN)
    assert result.exit_code == 0
    assert served["token"] == TOKEN


def test_tokens_and_the_secrets_of_single_sagas_are_read_from_files(run, tmp_path):
    tokens = tmp_path / "tokens.toml"
    secret = tmp_path / "secret"
    tokens.write_text(f'[shop]\nsecret = "{TOKEN}"\nsubmit = ["place_order"]\n')
    secret.write_text(f"{SECRET}\n")
    result, served = run("--tokens", str(tokens), "--webhook-secret-file", f"place_order={secret}")
    assert result.exit_code == 0, result.stderr
    assert served["token"] is None
    assert [one.name for one in served["tokens"]] == ["shop"]
    assert served["webhook_secret"] == {"place_order": SECRET}


def test_webhooks_can_cover_all_sagas_or_one(run):
    result, served = run(
        "--webhook",
        "https://a.example/?x=1",
        "--webhook",
        "place_order=https://b.example",
        RAYTX_WEBHOOK_SECRET=SECRET,
    )
    assert result.exit_code == 0, result.stderr
    assert served["webhooks"] == {"*": "https://a.example/?x=1", "place_order": "https://b.example"}
    assert served["webhook_secret"] == SECRET


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["--token-file", "/nowhere"], "--token-file: /nowhere cannot be read"),
        (["--token-file", "/dev/null"], "/dev/null is empty"),
        (["--webhook", "https://a", "--webhook", "https://b"], "two URLs for all flows"),
        (["--private-key", "x"], "give the matching --certificate"),
    ],
)
def test_wrong_options_are_refused(run, arguments, problem):
    result, served = run(*arguments)
    assert result.exit_code == 2
    assert served == {}
    assert problem in result.stderr


def test_a_missing_requirement_is_named(run, monkeypatch):
    monkeypatch.setattr(web, "API_PACKAGES", ("no_such_package",))
    result, _ = run()
    assert "pip install 'raytx[serve]'" in result.stderr


def test_origins_and_path_prefix_are_passed_to_the_app(run):
    result, served = run("--allow-origin", "https://shop.example", "--path-prefix", "/shop")
    assert served["allowed_origins"] == ["https://shop.example"]
    assert served["path_prefix"] == "/shop"
    assert "/shop  (press Ctrl-C" in result.stdout
