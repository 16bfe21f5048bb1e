"""The lines of all processes reach the stderr of `raytx up --foreground`, which blocks none."""

import json
import os
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from polling import WAIT_S
from raytx.deploy.processes import output_relay
from raytx.deploy.processes.output_relay import OutputRelay

ACTOR = """
import logging, sys
from pathlib import Path
from raytx.definitions.settings import LogLevel
from raytx.telemetry.event_log import configure_logging, log_event
from raytx.telemetry.printed_output import keep_printed_output

configure_logging(sys.argv[1], folder := Path(sys.argv[2]), LogLevel.INFO)
keep_printed_output(sys.argv[1], folder / "logs")
"""


class RelayRig(ExitStack):
    """A relay whose reader begins only at `lines`."""

    def __init__(self, folder, *, as_json):
        super().__init__()
        self._folder = folder
        (reading, self._writing) = os.pipe()
        self._reading = self.enter_context(os.fdopen(reading, "rb"))
        self.relay = OutputRelay(as_json=as_json, output=self._writing)

    def start(self, role, program, output=subprocess.DEVNULL):
        command = [sys.executable, "-c", ACTOR + program, role, self._folder]
        environment = os.environ | self.relay.variables
        return subprocess.Popen(command, env=environment, stdout=output, stderr=output)

    def run(self, *given):
        assert self.start(*given).wait(WAIT_S) == 0

    def lines(self):
        read = []
        reader = threading.Thread(target=lambda: read.append(self._reading.read()))
        reader.start()
        self.relay.close()
        os.close(self._writing)
        reader.join()
        return read[0].decode().splitlines()


@pytest.fixture
def rig_of(tmp_path, monkeypatch):
    monkeypatch.setattr(output_relay, "FLUSH_S_MAX", 120)
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(RelayRig(tmp_path, **options))


def test_an_actor_sends_warnings_and_stderr_and_the_supervisor_everything(rig_of):
    rig = rig_of(as_json=True)
    rig.run(
        "shard-0",
        "log_event('aborted'); log_event('flow_failed', level='ERROR', traceback='a\\nb')\n"
        "print('private'); print('to', 'stderr', 'tok_secret', file=sys.stderr)\n"
        "logging.error('failed', exc_info=KeyError('price'))",
    )
    rig.run("keeper", "log_event('serving'); import os; os.write(1, b'bare')", rig.relay.pipe)
    events = [json.loads(line) for line in rig.lines()]
    found = {
        (one["role"], one["event"], one.get("message", one.get("traceback"))) for one in events
    }
    assert len(events) == len(found)
    assert found == {
        ("shard-0", "flow_failed", "a\nb"),
        ("shard-0", "printed", "to stderr [redacted]"),
        ("shard-0", "printed", "ERROR:root:failed\nKeyError: 'price'"),
        ("keeper", "serving", None),
        ("keeper", "printed", "bare"),
    }


def test_text_in_a_message_cannot_pass_for_a_line(rig_of):
    rig = rig_of(as_json=False)
    rig.run("log", "log_event('parked', level='ERROR', message='one\\n2027 INFO \\x1b[2J')")
    first, second = rig.lines()
    assert first.endswith(" ERROR   log parked message=one")
    assert second.startswith("    2027 INFO ")
    assert "\x1b" not in second


def test_long_lines_of_many_processes_stay_whole(rig_of):
    rig = rig_of(as_json=True)
    program = (
        "for size in [50_000] * 20 + [900_000]:\n"
        "    log_event('crashed', level='ERROR', traceback='x' * size + 'KeyError')"
    )
    for process in [rig.start(f"shard-{number}", program) for number in range(2)]:
        assert process.wait(WAIT_S) == 0
    tracebacks = [json.loads(line)["traceback"] for line in rig.lines()]
    assert [text[-8:] for text in tracebacks] == ["KeyError"] * 42


def test_a_reader_that_has_stopped_blocks_nobody_and_learns_of_the_gap(rig_of, monkeypatch):
    monkeypatch.setattr(output_relay, "QUEUED_BYTES_MAX", 100_000)
    rig = rig_of(as_json=True)
    rig.run("log", "for _ in range(1_000): log_event('parked', level='ERROR', message='x' * 999)")
    rig.run("keeper", "import os; os.write(1, b'line\\n' * 200_000)", rig.relay.pipe)
    events = [json.loads(line)["event"] for line in rig.lines()]
    assert 0 < events.count("parked") < 1_000
    assert "lines_dropped" in events
