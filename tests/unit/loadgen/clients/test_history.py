"""Histories survive a killed writer: only operations without a last event are unknown."""

from __future__ import annotations

from threading import Thread

import pytest

from raytx.client.handle import Outcome, OutcomeKind
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.loadgen.clients.history import ClientCall, HistoryWriter, read_history
from raytx.loadgen.workloads.workload import Answer


class Done:
    def __init__(self, outcome=None, error=None):
        self._outcome = outcome
        self._error = error

    def outcome(self, timeout_s=None):
        if self._error is not None:
            raise self._error
        return self._outcome


@pytest.fixture
def path(tmp_path):
    return tmp_path / "driver.jsonl"


def test_operations_are_closed_by_their_reported_outcomes(path):
    with HistoryWriter(path, "driver") as writer:
        writer.ok(writer.invoke("a", flow="place_order", asked={"amount_minor": 5}), "t1")
        writer.fail(writer.invoke("b"), "OUT_OF_STOCK", "t2")
        writer.fail(writer.invoke("c", call=ClientCall.CANCEL), "E_OVERLOADED")
        writer.unknown(writer.invoke("d", call=ClientCall.LOOKUP), "E_PENDING")
        writer.invoke("e")
    a, b, c, d, e = read_history([path]).operations
    assert a.process == "driver"
    assert a.call == ClientCall.SUBMIT
    assert a.key == "a"
    assert a.saga == "place_order"
    assert a.asked == {"amount_minor": 5}
    assert [(one.outcome, one.transaction, one.code) for one in (a, b, c, d, e)] == [
        (Answer.COMMITTED, "t1", ""),
        (Answer.ABORTED, "t2", "OUT_OF_STOCK"),
        (Answer.REJECTED, "", "E_OVERLOADED"),
        (Answer.UNKNOWN, "", "E_PENDING"),
        (Answer.UNKNOWN, "", ""),
    ]
    assert c.call is ClientCall.CANCEL
    assert 0 < a.invoked_ms <= a.ended_ms
    assert e.ended_ms == 0


@pytest.mark.parametrize(
    ("handle", "answer", "code"),
    [
        (Done(Outcome("t", "k", OutcomeKind.COMMITTED)), Answer.COMMITTED, ""),
        (Done(Outcome("t", "k", OutcomeKind.ABORTED, "E_TIMEOUT")), Answer.ABORTED, "E_TIMEOUT"),
        (
            Done(error=DefiniteError(ErrorCode.KEY_CONFLICT, "other")),
            Answer.REJECTED,
            "E_KEY_CONFLICT",
        ),
        (Done(error=IndefiniteError(ErrorCode.PENDING, "waiting")), Answer.UNKNOWN, "E_PENDING"),
    ],
)
def test_the_outcome_of_a_handle_completes_its_recorded_operation(path, handle, answer, code):
    with HistoryWriter(path, "driver") as writer:
        writer.done(writer.invoke("k"), handle)
    (operation,) = read_history([path]).operations
    assert operation.outcome == answer
    assert operation.code == code


def test_reads_and_notes_are_kept(path):
    with HistoryWriter(path, "driver") as writer:
        writer.read(
            "inventory",
            held={"t": {"A": 2}},
            books={"A": {"on_hand": 5}},
            phases={"o1": "", "o2": "RESERVED"},
        )
        writer.note("killed", "shard-0")
        writer.note("measured", values={"rss_bytes": 7})
    history = read_history([path])
    (read,) = history.reads
    assert read.service == "inventory"
    assert read.held == {"t": {"A": 2}}
    assert read.books == {"A": {"on_hand": 5}}
    assert read.phases == {"o1": "", "o2": "RESERVED"}
    assert [note.about for note in history.noted("killed")] == ["shard-0"]
    assert history.noted("measured")[0].values == {"rss_bytes": 7}


@pytest.mark.parametrize("cut", range(1, 40))
def test_a_torn_last_line_counts_as_unknown_and_the_next_process_can_append(path, cut):
    with HistoryWriter(path, "first") as writer:
        number = writer.invoke("a")
        writer.ok(number, "0" * 32)
    lines = path.read_bytes().splitlines(keepends=True)
    # Drop the last line, which records that the process closed the history.
    path.write_bytes(b"".join(lines[:-1])[:-cut])
    with HistoryWriter(path, "second") as writer:
        writer.ok(writer.invoke("b"), "t2")
    a, b = read_history([path]).operations
    # The last byte is only the newline.
    assert a.key == "a"
    assert a.outcome == (Answer.COMMITTED if cut == 1 else Answer.UNKNOWN)
    assert b.process == "second"
    assert b.outcome == Answer.COMMITTED


def test_a_process_that_did_not_close_its_file_counts_as_killed(path, tmp_path):
    for name in ("first", "second"):
        with HistoryWriter(path, name) as writer:
            writer.invoke(name)
    text = path.read_bytes()
    path.write_bytes(text.replace(b'"type":"closed"', b'"type":"note","what":"x"', 1))
    assert read_history([path]).killed == ["first"]
    path.write_bytes(text[: text.rindex(b"\n", 0, -1) + 1])
    assert read_history([path]).killed == ["second"]
    path.write_bytes(text)
    assert read_history([path]).killed == []


def test_a_successor_does_not_reuse_the_operation_numbers_of_a_dead_process(path):
    with HistoryWriter(path, "first") as first:
        first.invoke("a")
    with HistoryWriter(path, "first") as second:
        second.ok(second.invoke("b"), "t")
    assert {one.key: one.outcome for one in read_history([path]).operations} == {
        "a": Answer.UNKNOWN,
        "b": Answer.COMMITTED,
    }


def test_an_outcome_that_arrives_after_closing_stays_unknown(path):
    writer = HistoryWriter(path, "driver")
    number = writer.invoke("a")
    writer.close()
    writer.ok(number, "t")
    writer.close()
    assert read_history([path]).operations[0].outcome is Answer.UNKNOWN


def test_a_damaged_line_in_the_middle_is_refused(path):
    with HistoryWriter(path, "driver") as writer:
        writer.invoke("a")
        writer.invoke("b")
    path.write_bytes(path.read_bytes().replace(b'"key":"a"', b'"key":a'))
    with pytest.raises(DefiniteError, match="line 2"):
        read_history([path])


def test_closing_an_operation_that_is_not_open_is_refused(path):
    with HistoryWriter(path, "driver") as writer:
        writer.ok(7, "t")
    with pytest.raises(DefiniteError, match="operation 7"):
        read_history([path])


def test_a_newer_schema_is_refused(path):
    with HistoryWriter(path, "driver"):
        pass
    path.write_bytes(path.read_bytes().replace(b'"process"', b'"schema":99,"process"'))
    with pytest.raises(DefiniteError, match="schema 99"):
        read_history([path])


def test_the_files_of_several_processes_form_one_history(tmp_path):
    for name in ("a", "b"):
        with HistoryWriter(tmp_path / name, name) as writer:
            writer.ok(writer.invoke("shared"), "t")
    history = read_history([tmp_path / "a", tmp_path / "b"])
    assert [(one.process, one.key) for one in history.operations] == [
        ("a", "shared"),
        ("b", "shared"),
    ]


def test_threads_write_whole_lines(path):
    def work(name):
        for number in range(500):
            writer.ok(writer.invoke(f"{name}-{number}"), f"{name}{number}")

    with HistoryWriter(path, "driver") as writer:
        threads = [Thread(target=work, args=(name,)) for name in "abc"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    operations = read_history([path]).operations
    assert len(operations) == 1_500
    assert all(
        one.outcome is Answer.COMMITTED and one.transaction == one.key.replace("-", "")
        for one in operations
    )
