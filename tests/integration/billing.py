"""Runs `billing_app` in this process, on either engine and with a clock that can be set ahead."""

from __future__ import annotations

import json
import os
import shutil
import time
import uuid
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from built_commands import build_cli
from integration import billing_app
from needs import on_postgres
from raytx import App, Client, Settings, TransactionQuery, connect
from raytx.application.app_names import portable_path
from raytx.retry import CALL_MS_MAX

DAY_MS = 86_400_000


class Billing:
    def __init__(self, folder: Path, server_url: str, patch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self._server_url = server_url
        self.days_ahead = 0.0
        self._awaits_lost_calls = False
        self.data = self.new_location()
        real_ns = time.time_ns
        patch.setattr(time, "time_ns", lambda: real_ns() + int(self.days_ahead * 86_400e9))
        for books in (billing_app.charged, billing_app.mailed, billing_app.broken):
            books.clear()

    def new_location(self) -> str:
        name = f"t{uuid.uuid4().hex[:12]}"
        return f"{self._server_url}&schema={name}" if self._server_url else str(self._folder / name)

    def start(self, app: App = billing_app.app, **settings: Any) -> Client:
        chosen = Settings(**settings) if settings else None
        client = connect(self.data, app=portable_path(app) or app, settings=chosen, in_process=True)
        if self._awaits_lost_calls:
            self.let_calls_end()
        return client

    def let_calls_end(self) -> None:
        """Skip the time for which an operator must wait after a restore."""
        self._awaits_lost_calls = False
        self.days_ahead += (CALL_MS_MAX + 1_000) / DAY_MS

    def run(self, *words: object) -> Result:
        data = () if words[0] == "copy" else ("--data", self.data)
        return CliRunner().invoke(build_cli(""), [*map(str, words), *data], catch_exceptions=False)

    def ask(self, *words: object) -> Any:
        done = self.run(*words, "--json")
        assert done.exit_code == 0, done.output
        return json.loads(done.stdout)

    def back_up(self) -> Path:
        backup = self._folder / f"backup-{uuid.uuid4().hex}"
        self.ask("backup", backup)
        return backup

    def restore(self, backup: Path, *, lets_calls_end: bool = True) -> None:
        """Restore a backup as the manual says, and use the result from now on."""
        self._awaits_lost_calls = lets_calls_end
        self.data = self.new_location()
        if self._server_url:
            self.ask("copy", backup, self.data)
        else:
            shutil.copytree(backup, self.data, symlinks=True)


@pytest.fixture(params=["sqlite", on_postgres("postgres")])
def billing(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Billing:
    url = request.getfixturevalue("postgres").url if request.param == "postgres" else ""
    return Billing(tmp_path, url, monkeypatch)


def write_export(path: Path, text: str) -> None:
    """Give the file the time of the test's clock, which the file system does not follow."""
    path.write_text(text)
    now_ns = time.time_ns()
    os.utime(path, ns=(now_ns, now_ns))


def keys(client: Client, **filters: Any) -> list[str]:
    found = client.transactions(TransactionQuery(limit=10_000, **filters)).answer()
    return sorted(one.key for one in found)


def charges() -> list[str]:
    return sorted(billing_app.charged.values())
