from __future__ import annotations

import json
import os
import stat

import pytest
from loguru import logger

from raytx.definitions.settings import LogLevel
from raytx.telemetry import event_log
from raytx.values.redaction import REDACTED

CARD = "4111111111111111"
TOKEN = "tok_visa_canary"


def read(tmp_path, role="shard-0"):
    path = tmp_path / "logs" / f"{role}-{os.getpid()}.jsonl"
    return path, [json.loads(line) for line in path.read_text().splitlines()]


def test_each_event_is_one_json_line(tmp_path):
    event_log.configure_logging("shard-0", tmp_path, LogLevel.INFO, stderr=False)
    event_log.log_event(
        "aborted",
        transaction="ab" * 16,
        service="payment",
        step="hold",
        status="ABORTED",
        attempt=3,
        code="E_TIMEOUT",
        message="too {slow}",
        waited_ms=12,
    )
    path, (line,) = read(tmp_path)
    assert line.pop("time").endswith("Z")
    assert line == {
        "level": "INFO",
        "role": "shard-0",
        "pid": os.getpid(),
        "event": "aborted",
        "transaction": "ab" * 16,
        "service": "payment",
        "step": "hold",
        "status": "ABORTED",
        "attempt": 3,
        "code": "E_TIMEOUT",
        "message": "too {slow}",
        "waited_ms": 12,
    }
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700


def test_a_disabled_level_writes_nothing(tmp_path):
    event_log.configure_logging("shard-0", tmp_path, LogLevel.WARNING, stderr=False)
    event_log.log_event("step", level="DEBUG")
    event_log.log_event("aborted")
    assert not event_log.debug_enabled()
    event_log.log_event("parked", level="ERROR")
    event_log.log_event("crashed", level="CRITICAL")
    assert [line["event"] for line in read(tmp_path)[1]] == ["parked", "crashed"]


def test_the_level_off_writes_nothing(tmp_path, capsys):
    event_log.configure_logging("shard-0", tmp_path, LogLevel.OFF)
    event_log.log_event("crashed", level="CRITICAL")
    assert not (tmp_path / "logs").exists()
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("level", ["INFO", "WARNING", "ERROR", "CRITICAL"])
def test_every_level_that_the_code_names_can_be_written(tmp_path, level):
    event_log.configure_logging("shard-0", tmp_path, LogLevel.INFO, stderr=False)
    event_log.log_event("alarm", level=level)
    assert read(tmp_path)[1][0]["level"] == level


def test_debug_enabled_follows_the_level(tmp_path):
    event_log.configure_logging("shard-0", tmp_path, LogLevel.DEBUG, stderr=False)
    assert event_log.debug_enabled()


def test_stderr_line_is_readable(capsys):
    event_log.configure_logging("payment", None, LogLevel.INFO)
    event_log.log_event("retry", service="payment", attempt=2, message="slow")
    line = capsys.readouterr().err.strip()
    assert line.endswith("INFO    payment retry service=payment attempt=2 message=slow")


def test_log_lines_from_user_code_are_kept_and_redacted(tmp_path):
    event_log.configure_logging("payment", tmp_path, LogLevel.INFO, stderr=False)
    try:
        int(CARD + "x")
    except ValueError:
        logger.exception(f"charging {TOKEN} {{braces}}")
    path, (line,) = read(tmp_path, "payment")
    assert line["event"] == "log"
    assert line["message"] == "charging [redacted] {braces}"
    assert line["error"] == "ValueError: invalid literal for int() with base 10: '[redacted]x'"
    assert CARD not in path.read_text()


@pytest.mark.parametrize(
    "text",
    [
        f"paid with {TOKEN}",
        f"({TOKEN})",
        f"card {CARD} declined",
        f"pan{CARD}",
        "4111 1111 1111 1111",
        "4111-1111-1111-1111",
        "3782 822463 10005",
        f"{{'card_token': '{TOKEN}'}}",
        "Authorization: Bearer abc.def-canary",
        "password=canary",
        'password: "two words canary"',
        "api_key='canary'",
        "client_secret=canary;",
    ],
)
def test_secrets_in_texts_are_redacted(text, occurred):
    redacted = event_log.redact(text)
    assert "canary" not in redacted
    assert CARD not in redacted
    assert "1111" not in redacted
    assert "822463" not in redacted
    assert REDACTED in redacted
    assert event_log.redact(redacted) == redacted
    occurred("leaked_secret")


def test_secrets_are_redacted_by_key_at_any_depth(occurred):
    lines = [{"sku": "A", "Password": "canary"}]
    data = {"order": {"card_token": "canary", "lines": lines}, "token": "", "n": 5, "ok": True}
    assert event_log.redact(data) == {
        "order": {"card_token": "[redacted]", "lines": [{"sku": "A", "Password": "[redacted]"}]},
        "token": "",
        "n": 5,
        "ok": True,
    }
    occurred("leaked_secret")


def test_a_card_number_given_as_an_integer_is_redacted():
    assert event_log.redact({"card": int(CARD)}) == {"card": "[redacted]"}


@pytest.mark.parametrize(
    "harmless",
    [
        "0193a7b2c3d40000000100000000000001",
        "12345678901234567890123456789012",
        "order 536365 of 17850",
        "2025-11-22T19:51:00.123Z",
        1_763_836_800_000,
        None,
        1.5,
        "a tokenizer",
        "stocktok_x",
    ],
)
def test_harmless_text_is_not_redacted(harmless):
    assert event_log.redact(harmless) == harmless


def test_log_files_of_dead_processes_are_deleted(tmp_path):
    directory = tmp_path / "logs"
    directory.mkdir()
    # This pid is above pid_max, so no process has it.
    dead = 2**22 + 1
    for number in range(8):
        path = directory / f"log-{dead + number}.jsonl"
        path.touch()
        os.utime(path, (number, number))
    live = directory / f"log-{os.getppid()}.jsonl"
    live.touch()
    os.utime(live, (0, 0))
    other = directory / f"shard-0-{dead}.jsonl"
    other.touch()
    event_log.configure_logging("log", tmp_path, LogLevel.INFO, stderr=False)
    left = sorted(path.name for path in directory.iterdir())
    assert live.name in left
    assert other.name in left
    mine = f"log-{os.getpid()}.jsonl"
    dropped_not = [
        name for name in left if name.startswith("log-") and name not in (live.name, mine)
    ]
    assert dropped_not == [f"log-{dead + number}.jsonl" for number in (4, 5, 6, 7)]


def test_a_command_that_shows_user_lines_hides_the_events_of_raytx(capsys):
    event_log.configure_logging("shard-0", None, LogLevel.INFO)
    event_log.redact_user_lines()
    event_log.log_event("serving")
    logger.info("from a handler")
    (line,) = capsys.readouterr().err.splitlines()
    assert "from a handler" in line
