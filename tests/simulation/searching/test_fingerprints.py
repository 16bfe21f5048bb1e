"""A fingerprint depends on everything that a core does, and on nothing else."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.orchestrator.core.core_call import CoreCall
from simulation.fingerprints import Fingerprint, differences, fingerprint_of
from simulation.hunt import run_case
from unit.actors.runtime.databases.core_rig import OLD, DatabaseCoreRig
from unit.orchestrator.core.coordinator_bench import CoreBench

ROOT = Path(__file__).resolve().parents[3]
SEED = 18
SAMPLE = """
from unit.orchestrator.core.coordinator_bench import CoreBench

def test_with_a_core():
    assert CoreBench().committed().commands

def test_without_a_core():
    assert sorted("ba") == ["a", "b"]
"""


def run(*arguments: object) -> subprocess.CompletedProcess:
    environment = os.environ | {"PYTHONHASHSEED": "1", "PYTHONPATH": str(ROOT / "tests")}
    command = [sys.executable, "-m", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, env=environment, timeout=120, check=False)


def digest_of_an_order(**options) -> str:
    fingerprint = Fingerprint()
    with fingerprint.recording():
        CoreBench().begun(**options)
    return fingerprint.digest


def test_another_process_records_the_same_digest(tmp_path):
    here = tmp_path / "here"
    there = tmp_path / "there"
    run("tests.simulation.fingerprints", "seeds", there, "--first", SEED, "--count", 1)
    here.write_text(f"{fingerprint_of(SEED)} seed {SEED}\n")
    assert there.read_text() == here.read_text()
    here.write_text(f"{fingerprint_of(SEED + 1)} seed {SEED}\n")
    assert run("tests.simulation.fingerprints", "compare", here, there).returncode == 1


def test_recording_does_not_change_a_schedule():
    with Fingerprint().recording():
        recorded = run_case(SEED)
    assert recorded.violation is None
    assert recorded.digest == run_case(SEED).digest


def test_a_change_that_the_trace_does_not_show_alters_the_digest():
    trace = run_case(SEED).digest
    digest = fingerprint_of(SEED)
    log = CoreCall.log
    with patch.object(CoreCall, "log", lambda call, event: log(call, event._replace(attempt=7))):
        assert run_case(SEED).digest == trace
        assert fingerprint_of(SEED) != digest


def test_the_job_of_a_database_core_alters_the_digest():
    def digest() -> str:
        fingerprint = Fingerprint()
        with fingerprint.recording():
            DatabaseCoreRig().send(OLD)
        return fingerprint.digest

    usual = digest()
    assert usual == digest()
    with patch.object(DatabaseCore, "_early_number", return_value=7):
        assert digest() != usual


def test_a_deadline_alters_the_digest():
    assert digest_of_an_order() == digest_of_an_order() != digest_of_an_order(duration_ms=500)


def test_the_plugin_records_only_the_tests_that_use_a_core(tmp_path):
    sample = tmp_path / "test_sample.py"
    sample.write_text(SAMPLE)
    options = "-p", "simulation.fingerprints", f"--fingerprints={tmp_path / 'digests'}"
    assert run("pytest", *options, "--rootdir", tmp_path, sample).returncode == 0
    (line,) = (tmp_path / "digests").read_text().splitlines()
    assert line.endswith(" test_sample.py::test_with_a_core")


@pytest.mark.parametrize(
    ("before", "after", "found"),
    [
        ("1 seed 1\n2 seed 2", "2 seed 2\n1 seed 1", []),
        ("1 seed 1\n2 seed 2", "1 seed 1\n3 seed 2", ["differs: seed 2"]),
        ("1 seed 1", "2 seed 2", ["only before: seed 1", "only after: seed 2"]),
        ("", "", ["nothing was recorded before"]),
    ],
)
def test_recordings_are_equal_only_with_the_same_cases_and_digests(before, after, found):
    assert differences(before, after) == found
