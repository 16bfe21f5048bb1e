"""`raytx submit` submits files of any length, and reports every outcome."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import os
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, override

import pytest

from raytx.cli import submit as submitting
from raytx.cli.submit import (
    IN_FLIGHT_MAX,
    ROWS_MAX,
    Outcomes,
    Submission,
    read_submissions,
    submit_all,
)
from raytx.client.handle import Handle, Outcome, OutcomeKind
from raytx.errors import DefiniteError, IndefiniteError, RaytxError
from raytx.values.json_styles import NO_STYLES
from unit.serve import till


class Shard:
    """A client whose fake shard answers only when a caller waits, and counts open submits."""

    deployment = SimpleNamespace(app=till.APP, record=SimpleNamespace(json_styles=NO_STYLES))

    def __init__(self) -> None:
        self._open = deque[tuple[Handle, str]]()
        self.open_max = 0

    def submit(self, saga: str, _data: dict[str, Any], *, key: str | None, **_more: Any) -> Handle:
        if saga == "gone":
            raise IndefiniteError("E_UNREACHABLE", "this client is closed")
        handle = _Waited(key or "made", self._answer)
        self._open.append((handle, saga))
        self.open_max = max(self.open_max, len(self._open))
        return handle

    def _answer(self) -> None:
        handle, saga = self._open.popleft()
        if saga == "refused":
            handle.settle(None, DefiniteError("E_PAUSED", "paused"))
        else:
            status = OutcomeKind.ABORTED if saga == "aborted" else OutcomeKind.COMMITTED
            handle.settle(
                Outcome(
                    f"txn-{handle.key}", handle.key, status, "FULL" if saga == "aborted" else ""
                ),
                None,
            )


class _Waited(Handle):
    """Makes the shard answer as soon as a caller waits."""

    __slots__ = ("_answer",)

    def __init__(self, key: str, answer: Callable[[], None]) -> None:
        super().__init__(key, 1, lambda one: one)
        self._answer = answer

    @override
    def outcome(self, timeout_s: float | None = None) -> Outcome:
        while not self.done():
            self._answer()
        return super().outcome(timeout_s)


def submissions(count: int, saga: str = "book"):
    return (Submission(number + 1, saga, {}, f"k{number}") for number in range(count))


@pytest.mark.parametrize(
    "count", [0, 1, IN_FLIGHT_MAX - 1, IN_FLIGHT_MAX, IN_FLIGHT_MAX + 1, 4_096, 4_098, 10_000]
)
def test_any_number_of_inputs_is_submitted_in_order(count: int) -> None:
    shard = Shard()
    told = [
        (one["line"], one["key"], one["status"])
        for one in submit_all(shard, submissions(count), None)
    ]  # type: ignore[arg-type]
    assert told == [(number + 1, f"k{number}", "COMMITTED") for number in range(count)]
    assert shard.open_max == min(count, IN_FLIGHT_MAX)


@pytest.mark.parametrize(
    ("saga", "status", "code"),
    [
        ("book", "COMMITTED", ""),
        ("aborted", "ABORTED", "FULL"),
        ("refused", "REJECTED", "E_PAUSED"),
        ("gone", "UNKNOWN", "E_UNREACHABLE"),
    ],
)
def test_each_outcome_is_reported(saga: str, status: str, code: str) -> None:
    (told,) = submit_all(Shard(), submissions(1, saga), None)  # type: ignore[arg-type]
    assert told["line"] == 1
    assert told["key"] == "k0"
    assert told["status"] == status
    assert told["code"] == code


@pytest.mark.parametrize("before", [0, 1, 7])
@pytest.mark.parametrize(
    ("error", "why"),
    [
        (KeyboardInterrupt(), "interrupted"),
        (DefiniteError("E_INVALID_INPUT", "line 9: not JSON"), "line 9: not JSON"),
        (OSError("No space left on device"), "No space left"),
    ],
)
def test_after_ctrl_c_or_an_error_known_outcomes_are_kept_and_missing_ones_counted(
    before: int, error: BaseException, why: str
) -> None:
    def told():
        yield from (outcome("COMMITTED", number) for number in range(before))
        raise error

    with Outcomes(keep_all=False) as outcomes:
        missing, reason = submitting._collect(told(), 10, outcomes, lambda *_: None)
    assert missing == 10 - before
    assert why in reason
    assert outcomes.counts["committed"] == before


def outcome(status: str, number: int = 0, code: str = "") -> dict[str, Any]:
    told = {"line": number, "status": status, "transaction": "", "key": f"k{number}", "code": code}
    return told | {"service": "", "message": ""}


@pytest.mark.parametrize(
    ("statuses", "exit_code", "summary"),
    [
        (["COMMITTED"], 0, "1 transaction: 1 committed"),
        (["COMMITTED", "ABORTED"], 1, "2 transactions: 1 committed, 1 aborted (X 1)"),
        (["ABORTED", "REJECTED"], 2, "2 transactions: 1 aborted (X 1), 1 rejected (X 1)"),
        (["REJECTED", "UNKNOWN"], 3, "2 transactions: 1 rejected (X 1), 1 unknown (X 1)"),
        (
            ["COMMITTED"] * 4_000 + ["ABORTED"] * 60,
            1,
            "4,060 transactions: 4,000 committed, 60 aborted (X 60)",
        ),
    ],
)
def test_the_summary_is_readable_text(
    statuses: list[str], exit_code: int, summary: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with Outcomes(keep_all=False) as outcomes:
        for number, status in enumerate(statuses):
            outcomes.add(outcome(status, number, "" if status == "COMMITTED" else "X"))
        outcomes.print_all()
    lines = capsys.readouterr().out.splitlines()
    assert outcomes.exit_code == exit_code
    assert lines[-1].strip() == summary
    assert len(lines) == (ROWS_MAX + 3 if len(statuses) > ROWS_MAX else len(statuses) + 2)


@pytest.mark.parametrize("count", [0, 1, 2, 60, 3_000])
def test_json_has_every_outcome(count: int, capsys: pytest.CaptureFixture[str]) -> None:
    told = [outcome("COMMITTED", number) for number in range(count)]
    with Outcomes(keep_all=True) as outcomes:
        for one in told:
            outcomes.add(one)
        outcomes.print_all()
    assert (
        capsys.readouterr().out
        == json.dumps(
            {
                "committed": count,
                "aborted": 0,
                "rejected": 0,
                "unknown": 0,
                "waiting": 0,
                "outcomes": told,
            }
        )
        + "\n"
    )


TEXT = b'{"a": 1}\n' * 1_000


@pytest.mark.parametrize(
    "packed",
    [TEXT, gzip.compress(TEXT), bz2.compress(TEXT), lzma.compress(TEXT)],
    ids=["plain", "gzip", "bzip2", "xz"],
)
def test_a_compressed_file_and_a_pipe_can_be_read_twice(
    packed: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "orders"
    pipe = tmp_path / "pipe"
    file.write_bytes(packed)
    os.mkfifo(pipe)
    writer = threading.Thread(target=lambda: pipe.write_bytes(packed))
    writer.start()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(packed)))
    for source in (file, pipe, Path("-")):
        with submitting.open_twice(source) as stream:
            assert stream.read() == TEXT
            stream.seek(0)
            assert stream.read() == TEXT
    writer.join()


@pytest.mark.parametrize("name", ["absent.json", "", "folder"])
def test_an_unreadable_file_is_refused(name: str, tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    with pytest.raises(RaytxError, match="cannot be read"), submitting.open_twice(tmp_path / name):
        pass


def pay(client: till.Client, line: str) -> dict[str, Any]:
    found = read_submissions(io.BytesIO(line.encode()), till.APP)
    (told,) = submit_all(client, found, None)  # type: ignore[arg-type]
    return told


@pytest.mark.parametrize("amount", ["1.234567890123456789", "99999999999999.99", "19.90"])
@pytest.mark.parametrize("form", ['{"amount": %s}', '{"key": "k", "input": {"amount": %s}}'])
def test_numbers_keep_their_precision_and_results_use_their_models_json_form(
    amount: str, form: str
) -> None:
    told = pay(till.Client(), form % amount)
    assert told["results"] == {"step": {"paidAmount": amount, "lasts": 60.0}}


def test_a_number_that_would_lose_precision_is_refused_with_its_line_and_field() -> None:
    with pytest.raises(DefiniteError, match="line 1: pay: count: an integer must fit in 64 bits"):
        pay(till.Client(), '{"amount": 1, "count": 20000000000000000000}')


def test_an_input_stored_without_trailing_zeros_by_an_old_release_still_matches() -> None:
    client = till.Client()
    client.submit("pay", {"amount": 19.9}, key="k")
    assert pay(client, '{"key": "k", "input": {"amount": 19.90}}')["status"] == "COMMITTED"
    assert pay(client, '{"key": "k", "input": {"amount": 19.80}}')["code"] == "E_KEY_CONFLICT"
