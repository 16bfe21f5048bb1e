"""The workers of a private head import the app in their main thread, before any loop runs."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from polling import WAIT_S
from raytx import DefiniteError, connect
from signals import send_signal

APP = "integration.main_thread_app:app"


@pytest.mark.needs_ray
def test_an_app_may_set_signal_handlers_and_run_loops(tmp_path: Path) -> None:
    expected = {"greet": {"text": "hello world True"}}
    before = signal.getsignal(signal.SIGUSR2)
    with connect(tmp_path / "data", app=APP) as client:
        signal.signal(signal.SIGUSR2, before)
        assert client.submit("greet", {}).outcome(WAIT_S).results == expected
        for status in client.deployment.statuses():
            send_signal(status["pid"], signal.SIGKILL)
        assert client.submit("greet", {}).outcome(WAIT_S).results == expected


@pytest.mark.needs_ray
def test_a_start_fails_if_importing_the_app_kills_the_workers(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("EXIT_IN_WORKERS", "1")
    with pytest.raises(
        DefiniteError, match=r"the process exits while importing the app.*only in an actor"
    ):
        connect(tmp_path / "data", app=APP)
