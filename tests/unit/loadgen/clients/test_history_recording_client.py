"""Every request and outcome of a driver is recorded, before the driver gets the outcome."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest

from raytx.client.handle import Handle, Outcome, OutcomeKind
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, OverloadedError
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.clients.history import HistoryWriter, RecordedClient, histories, read_history
from raytx.loadgen.workloads.workload import Answer, Work


class ScriptedClient:
    """Answers each submit of a key by the next item of its script: an outcome or an error."""

    def __init__(self, script):
        self.deployment = SimpleNamespace()
        self._script = {key: iter(answers) for key, answers in script.items()}

    def submit(self, saga, data, *, key):
        answer, at_once = next(self._script[key])
        if at_once:
            raise answer
        handle = Handle(key, 1, lambda found: found)
        handle.settle(*((None, answer) if isinstance(answer, Exception) else (answer, None)))
        return handle


class OneByOne:
    """A feed of the keys of a script."""

    def __init__(self, keys):
        self._works = [
            Work(number, "place_order", key, {"amount_minor": 7}) for number, key in enumerate(keys)
        ]
        self._next = iter(self._works)
        self.outcomes = {}

    def take(self):
        return next(self._next, None)

    def work(self, number):
        return self._works[number]

    def settle(self, number, answer, code):
        self.outcomes[self._works[number].key] = answer


SCRIPT = {
    "fine": [(Outcome("t1", "fine", OutcomeKind.COMMITTED), False)],
    "aborted": [(Outcome("t2", "aborted", OutcomeKind.ABORTED, "OUT_OF_STOCK"), False)],
    "lost": [
        (IndefiniteError(ErrorCode.UNREACHABLE, "gone"), False),
        (Outcome("t3", "lost", OutcomeKind.COMMITTED), False),
    ],
    "unreachable": [
        (IndefiniteError(ErrorCode.UNREACHABLE, "closed"), True),
        (Outcome("t4", "x", OutcomeKind.COMMITTED), False),
    ],
    "busy": [
        (OverloadedError("full", 1), False),
        (Outcome("t5", "busy", OutcomeKind.COMMITTED), False),
    ],
    "wrong": [(DefiniteError(ErrorCode.INVALID_INPUT, "no"), True)],
}


def test_a_driver_with_a_recorded_client_writes_a_history(tmp_path):
    feed = OneByOne(SCRIPT)
    with HistoryWriter(tmp_path / "h", "driver") as history:
        Driver(
            RecordedClient(ScriptedClient(SCRIPT), history), feed, concurrency=3, patience_s=30.0
        ).run()
    found = {}
    for one in read_history([tmp_path / "h"]).operations:
        assert one.saga == "place_order"
        assert one.asked == {"amount_minor": 7}
        found.setdefault(one.key, []).append((one.outcome, one.transaction or one.code))
    assert found == {
        "fine": [(Answer.COMMITTED, "t1")],
        "aborted": [(Answer.ABORTED, "t2")],
        "lost": [(Answer.UNKNOWN, "E_UNREACHABLE"), (Answer.COMMITTED, "t3")],
        "unreachable": [(Answer.UNKNOWN, "E_UNREACHABLE"), (Answer.COMMITTED, "t4")],
        "busy": [(Answer.REJECTED, "E_OVERLOADED"), (Answer.COMMITTED, "t5")],
        "wrong": [(Answer.REJECTED, "E_INVALID_INPUT")],
    }
    assert feed.outcomes == {key: answers[-1][0] for key, answers in found.items()}


def test_a_history_is_written_only_to_a_new_file(tmp_path):
    kept = tmp_path / "kept.jsonl"
    with histories(kept) as files:
        assert files.main == kept
        kept.write_text("x")
    with pytest.raises(DefiniteError, match="name a new file"), histories(kept):
        pass
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT"), histories(tmp_path / "no" / "such"):
        pass


def test_a_refused_run_leaves_no_history_file_that_blocks_the_next_run(tmp_path):
    kept = tmp_path / "kept.jsonl"
    with contextlib.suppress(KeyboardInterrupt), histories(kept) as files:
        files.more(2)
        raise KeyboardInterrupt
    assert list(tmp_path.iterdir()) == []
    with contextlib.suppress(KeyboardInterrupt), histories(kept) as files:
        files.more(1)[0].write_text("answer")
        files.main.write_text("asked")
        raise KeyboardInterrupt
    assert {path.name for path in tmp_path.iterdir()} == {"kept.jsonl", "kept.jsonl.0"}
