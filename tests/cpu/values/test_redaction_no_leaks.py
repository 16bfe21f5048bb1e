"""Known secrets pass through core, log, services, event log, commands and console, without Ray.

None of them may be found afterwards. `chaos/canaries.py` does the same with a real deployment.
"""

from __future__ import annotations

import re
from contextlib import closing, redirect_stderr
from pathlib import Path
from typing import Any, override

import pytest
from loguru import logger
from typer.testing import CliRunner

from built_commands import build_cli
from chaos import canary_app
from chaos.canaries import crawl, judge
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.console.site import build_site
from raytx.definitions.settings import LogLevel
from raytx.orchestrator.core.effects import Effects
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory
from raytx.telemetry.event_log import configure_logging, log_event
from unit.actors.shop.shop_in_process import Shop
from unit.console.site import FakeConnection

TRANSACTIONS = 14
APP = "chaos.canary_app:app"
SITE = "http://127.0.0.1:8300"


class Logging(Shop):
    """A shop that writes the shard's events to the event log, and lets time pass."""

    @override
    def run(self, effects: Effects, lost: str = "") -> None:
        for notice in effects.log_events:
            log_event(
                notice.event,
                level=notice.level,
                transaction=notice.transaction,
                service=notice.service,
                step=notice.step,
                attempt=notice.attempt,
                code=notice.code,
                message=notice.message,
            )
        super().run(effects, lost)

    @override
    def _append(self, effects: Effects) -> Effects:
        return self._noted(super()._append(effects))

    @override
    def _call(self, service: str, commands: list[Any]) -> Effects:
        return self._noted(super()._call(service, commands))

    def _noted(self, effects: Effects) -> Effects:
        for notice in effects.log_events:
            log_event(
                notice.event,
                level="WARNING",
                transaction=notice.transaction,
                message=notice.message,
            )
        return effects

    def settle(self) -> None:
        for _ in range(40):
            self.now_ms += 1_000
            self.run(self.core.tick(self.now_ms))


@pytest.fixture(scope="module")
def tops(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The data of a deployment that has run and stopped, and the output of commands and console."""
    work = tmp_path_factory.mktemp("canaries")
    answers = work / "answers"
    answers.mkdir()
    shop = Logging(work / "data", canary_app.app)
    with (answers / "stderr.txt").open("w") as stderr, redirect_stderr(stderr):
        configure_logging("shard-0", work / "data", LogLevel.DEBUG)
        try:
            for number in range(TRANSACTIONS):
                shop.submit(f"order-{number}", "pay", {"number": number})
            shop.settle()
        finally:
            shop.close()
            configure_logging("none", None, LogLevel.INFO, stderr=False)
    ask_commands(work / "data", answers)
    Pages(work / "data", answers).take()
    return {"data": work / "data", "answers": answers}


def ask_commands(data: Path, answers: Path) -> None:
    """Run every command that shows the transactions of a stopped deployment."""
    runner = CliRunner()
    commands = build_cli(APP)
    with closing(LogReader(DataDirectory(data).read_log())) as log:
        found = log.find(TransactionQuery(limit=1_000))
    assert {one.state for one in found if not one.parked} == {"aborted", "committed"}
    assert any(one.parked for one in found)
    asked = [
        ["audit"],
        ["list"],
        ["list", "--parked"],
        ["acts"],
        *(["show", one.transaction] for one in found),
    ]
    for number, command in enumerate(asked):
        for how in ([], ["--json"]):
            result = runner.invoke(
                commands,
                [
                    *command,
                    *how,
                    "--data",
                    str(data),
                    *(["--app", APP] if command[0] in {"audit", "show"} else []),
                ],
            )
            assert result.exit_code == 0, result.output
            (answers / f"{number:03}-{command[0]}{len(how)}.txt").write_text(result.output)


class Pages:
    """The console's pages, as a browser gets them; see `chaos.canaries.crawl`."""

    def __init__(self, data: Path, answers: Path) -> None:
        from starlette.testclient import TestClient  # noqa: PLC0415 - of the extra `console`

        self._browser = TestClient(
            build_site(Queries(DataDirectory(data), APP), FakeConnection(), Access()), base_url=SITE
        )
        self._answers = answers
        self.count = 0

    def take(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                "chaos.canaries.fetch",
                lambda address: self._browser.get(address.removeprefix(SITE)).text,
            )
            crawl(self, f"{SITE}/", pages_max=40)  # type: ignore[arg-type]
        assert self.count > 20

    def keep(self, name: str, text: str) -> None:
        self.count += 1
        (self._answers / f"page-{self.count:03}-{name}").write_text(text)


def test_no_secret_is_found(tops: dict[str, Path]) -> None:
    report = judge(tops, "unset", [])
    assert report["ok"], report
    # Every transaction was shown, more than once.
    assert report["control"] > TRANSACTIONS


def test_the_planted_secrets_reached_the_deployment(tops: dict[str, Path]) -> None:
    stores = b"".join(path.read_bytes() for path in tops["data"].rglob("*.sqlite*"))
    for secret in (canary_app.TYPED, canary_app.NAMED, canary_app.TOKEN, canary_app.CARD):
        assert secret.encode() in stores
    shown = "".join(path.read_text() for path in tops["answers"].iterdir())
    assert shown.count("[redacted]") > 5 * TRANSACTIONS


def test_a_line_that_user_code_writes_in_a_command_is_redacted(
    tops: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def audit(*_: Any, **__: Any) -> Any:
        logger.warning(f"counting password={canary_app.NAMED} and {canary_app.TOKEN}")
        raise RuntimeError(canary_app.TOKEN)

    monkeypatch.setattr(canary_app.Vault, "audit", audit)
    result = CliRunner().invoke(
        build_cli(APP), ["audit", "--data", str(tops["data"]), "--app", APP]
    )
    assert "counting password=[redacted] and [redacted]" in result.stderr
    assert canary_app.WORD + "named" not in result.output
    assert canary_app.TOKEN not in result.output


def test_the_test_services_try_every_way_to_leak_a_secret(tops: dict[str, Path]) -> None:
    lines = "".join(path.read_text() for path in (tops["data"] / "logs").iterdir())
    for event in ("handler_failed", "aborted", "parked", '"event":"log"'):
        assert event in lines
    for written in (lines, (tops["answers"] / "stderr.txt").read_text()):
        assert re.search(r"charging .*\[redacted\]", written)
