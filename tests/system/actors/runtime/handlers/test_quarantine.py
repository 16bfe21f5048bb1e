"""A step or query that kills or hangs its service is found and refused; others continue."""

import json
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from child_processes import ChildProcess
from raytx.actors.runtime.handlers.quarantine import CrashMarks, MarkSlot, Quarantine
from raytx.actors.runtime.handlers.suspects import CRASHES_MAX, Mark
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.stored_state.store import Store
from raytx.storage.data_directory import DataDirectory
from raytx.storage.engines import place_at
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.storage.sqlite.schema import create_store
from raytx.values.codec import encode_plain
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Reply, Status

P = Kind.PREPARE
C = Kind.COMMIT
R = Kind.ROLLBACK
REFUSED = "NO E_QUARANTINED"


@pytest.fixture(scope="module")
def program():
    command = [sys.executable, Path(__file__).with_name("crashing_service.py")]
    with ChildProcess(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield process


class Lives:
    """Runs successive processes of the service on the same data."""

    def __init__(self, program, data):
        self._program = program
        self._data = str(data)

    def one(self, *commands, **options):
        """Run one process and return its replies, or None if it died before replying."""
        life = {"data": self._data, "commands": commands, **options}
        self._program.stdin.write(msgspec.json.encode(life) + b"\n")
        self._program.stdin.flush()
        return json.loads(self._program.stdout.readline())

    def until_answered(self, *commands, **options):
        """Retry the messages as a shard does; return the number of crashes and the replies."""
        for crashes in range(2 * CRASHES_MAX):
            if (replies := self.one(*commands, **options)) is not None:
                return crashes, replies
        return None


@pytest.fixture
def lives(program, tmp_path):
    create_store(DataDirectory(tmp_path).service_path("labels"), "labels")
    return Lives(program, tmp_path)


def message(kind, number, operation="print", **job):
    return Command(
        make_id(number, 3, 1, number),
        "label",
        kind,
        attempt=1,
        epoch=1,
        operation=operation,
        request=encode_plain(job),
    )


def quarantine_a_commit(lives, operation="print"):
    assert lives.one(message(P, 1, operation, at="commit")) == ["YES"]
    assert lives.until_answered(message(C, 1)) == (CRASHES_MAX, [REFUSED])


@pytest.mark.parametrize(
    ("operation", "kind", "how"),
    [
        ("print", C, "exit"),
        ("print", C, "interrupt"),
        ("print", R, "segfault"),
        ("order", C, "exit"),
        ("order", R, "kill"),
    ],
)
def test_only_the_step_that_crashed_the_round_is_refused(lives, operation, kind, how):
    jobs = [{}, {"at": kind.name.lower(), "how": how}, {}]
    prepares = [message(P, number, operation, **job) for number, job in enumerate(jobs)]
    assert lives.one(*prepares) == ["YES"] * 3
    finishes = [message(kind, number) for number in range(3)]
    assert lives.until_answered(*finishes, message(P, 9)) == (
        CRASHES_MAX,
        ["ACK", REFUSED, "ACK", "YES"],
    )


def test_a_handler_that_hangs_is_refused(lives):
    assert lives.one(message(P, 1, at="commit", how="hang"), message(P, 2)) == ["YES"] * 2
    for _ in range(CRASHES_MAX):
        assert lives.one(message(C, 1), settings={"stuck_after_ms": 1_000}) is None
    assert lives.one(message(C, 1), message(C, 2)) == [REFUSED, "ACK"]


def test_a_crashing_prepare_is_refused_and_can_be_rolled_back(lives):
    # The first process marks no suspects, so there is one extra crash.
    assert lives.until_answered(message(P, 1, at="prepare"), message(P, 2)) == (
        CRASHES_MAX + 1,
        [REFUSED, "YES"],
    )
    assert lives.one(message(R, 1)) == ["ACK"]
    assert lives.one(message(P, 1, at="prepare")) == ["NO E_LATE_PREPARE"]


def test_a_crashing_perform_is_refused(lives):
    performs = [message(Kind.PERFORM, 1, "tell", at="perform"), message(Kind.PERFORM, 2, "tell")]
    assert lives.until_answered(*performs) == (CRASHES_MAX + 1, [REFUSED, "ACK"])


def test_a_query_request_that_crashes_the_service_is_refused_until_the_next_run(lives):
    queries = [{}, {"at": "query"}]
    assert lives.until_answered(queries=queries) == (CRASHES_MAX + 1, ["", "E_QUARANTINED"])
    assert lives.one(queries=queries, run="second", is_fixed=True) == ["", ""]


def test_a_snapshot_does_not_run_a_quarantined_step(lives):
    quarantine_a_commit(lives)
    snapshot = {"queries": [{}], "committing": [message(C, 1).transaction]}
    assert lives.one(**snapshot) == ["E_QUARANTINED"]
    assert lives.one(queries=[{}]) == [""]
    assert lives.one(**snapshot, run="second", is_fixed=True) == [""]


def test_a_crash_in_a_snapshot_counts_against_the_step_and_not_the_query(lives):
    assert lives.one(message(P, 1, at="rollback")) == ["YES"]
    assert lives.until_answered(queries=[{}], committing=[]) == (CRASHES_MAX, ["E_QUARANTINED"])
    assert lives.one(queries=[{"how": "another request"}], committing=[]) == ["E_QUARANTINED"]
    assert lives.one(queries=[{}]) == [""]
    assert lives.one(message(C, 1), queries=[{}], committing=[]) == ["ACK", ""]


def test_a_successful_snapshot_resets_its_crash_count(lives):
    assert lives.one(message(P, 1, at="rollback")) == ["YES"]
    for _ in range(CRASHES_MAX):
        assert lives.one(queries=[{}], committing=[]) is None
        assert lives.one(queries=[{}], committing=[], is_fixed=True) == [""]


def test_a_query_that_crashes_in_a_snapshot_is_not_blamed_on_a_step(lives):
    assert lives.one(message(P, 1)) == ["YES"]
    queries = [{}, {"at": "query"}]
    assert lives.until_answered(queries=queries, committing=[])[1] == ["", "E_QUARANTINED"]
    assert lives.one(message(R, 1)) == ["ACK"]


def test_after_a_retry_the_step_finishes_or_crashes_once_more(lives):
    quarantine_a_commit(lives)
    retry = replace(message(C, 1), attempt=7, retried_ms=1)
    assert lives.until_answered(retry) == (1, [REFUSED])
    assert lives.one(replace(retry, attempt=8), is_fixed=True) == [REFUSED]
    assert lives.one(replace(retry, attempt=9, retried_ms=2), is_fixed=True) == ["ACK"]


def test_after_a_deploy_the_step_finishes_or_crashes_once_more(lives):
    quarantine_a_commit(lives)
    assert lives.until_answered(message(C, 1), run="second") == (1, [REFUSED])
    assert lives.one(message(C, 1), run="third", is_fixed=True) == ["ACK"]


@pytest.mark.parametrize(("operation", "reply"), [("print", REFUSED), ("order", "ACK")])
def test_a_resolved_step_does_not_run_its_handler(lives, operation, reply):
    quarantine_a_commit(lives, operation)
    assert lives.one(replace(message(C, 1), resolved=True)) == [reply]


def test_kills_during_a_waiting_call_are_not_blamed_on_any_step(lives):
    assert lives.one(message(P, 1, "order", at="commit", how="killed while waiting")) == ["YES"]
    assert lives.until_answered(message(C, 1)) is None


def test_simulated_crashes_are_not_blamed_on_any_step(lives):
    faults = {"faults": {"labels": {"crash_before": 1}}}
    assert lives.until_answered(message(P, 1), settings=faults) is None
    assert lives.one(message(P, 1)) == ["YES"]


def test_quarantine_works_on_postgres(program, postgres_url):
    place_at(postgres_url).create_stores(["labels"])
    lives = Lives(program, postgres_url)
    quarantine_a_commit(lives)
    assert lives.one(message(C, 1), message(P, 2)) == [REFUSED, "YES"]
    assert lives.one(message(C, 1), run="second", is_fixed=True) == ["ACK"]


class Successors:
    """Reopens the quarantine of one store repeatedly, in this process."""

    MARK = Mark(make_id(1_000, 3, 1, 1), "label", Kind.COMMIT)

    def __init__(self, folder):
        self.path = folder / "marks"
        self._journal = Journal("labels")

    def open(self, run="first"):
        self.store = Store(MemoryServiceTables(self._journal, run))
        return Quarantine.open("labels", self.store, run, self.path)

    def crash(self, times, run="first"):
        for _ in range(times):
            CrashMarks(self.path, "first").set(MarkSlot.ROUNDS, self.MARK)
            quarantine = self.open(run)
        return quarantine


@pytest.fixture
def successors(tmp_path):
    found = Successors(tmp_path)
    assert found.open() is None
    assert not found.path.exists()
    return found


def test_the_refusal_names_the_step_and_the_remedy(successors):
    assert successors.crash(CRASHES_MAX).refusal(successors.MARK) == (
        "service 'labels' crashed or hung 3 times in the commit of step 'label': fix its code and "
        "deploy it, or use `raytx retry`"
    )


@pytest.mark.parametrize(("status", "refused"), [(Status.NOT_YET, False), (Status.ERROR, True)])
def test_a_final_reply_resets_the_crash_count(successors, status, refused):
    reply = Reply(successors.MARK.transaction, "label", Kind.COMMIT, attempt=1, status=status)
    successors.crash(CRASHES_MAX - 1).note_replies([reply])
    assert bool(successors.crash(1).refusal(successors.MARK)) is refused


def test_crash_marks_from_an_earlier_run_are_ignored(successors):
    assert not successors.crash(2 * CRASHES_MAX, "second").refusal(successors.MARK)


def test_an_expired_suspect_is_forgotten(successors):
    successors.crash(1)
    assert successors.open("second") is not None
    store = successors.store
    store.begin()
    store.retain(Retention(2_000))
    store.write({}, {}, {}, {})
    store.commit({}, {})
    assert successors.open("third") is None


@pytest.mark.parametrize("content", [b"", b"first", b"first".ljust(256, b"\0") + b"\x07" * 512])
def test_a_damaged_file_of_crash_marks_is_read_as_empty(tmp_path, content):
    (tmp_path / "marks").write_bytes(content)
    assert CrashMarks(tmp_path / "marks", "first").found == []


def test_a_service_that_cannot_write_marks_still_serves(successors):
    successors.path.mkdir()
    assert successors.open() is None
