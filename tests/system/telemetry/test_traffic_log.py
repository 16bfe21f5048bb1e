"""The lines that Ray's dashboard shows are bounded, whoever runs the cluster."""

import subprocess
import sys

from polling import WAIT_S

ACTOR = """
import sys
from pathlib import Path
from raytx.telemetry import log_rotation, traffic_log

log_rotation.LOG_BYTES_MAX = 10_000
traffic_log._UNCHECKED_BYTES_MAX = 1_000
log = traffic_log.TrafficLog("shard-0", Path(sys.argv[1]), is_on_ray=True)
for number in range(1_000):
    log.write("ended", [{"transaction": number}])
"""


def test_an_actor_rotates_its_own_stderr(tmp_path):
    errors = tmp_path / "worker.err"
    with errors.open("ab") as file:
        command = [sys.executable, "-c", ACTOR, tmp_path / "logs"]
        subprocess.run(command, stderr=file, check=True, timeout=WAIT_S)
    older = tmp_path / "worker.err.1"
    assert errors.stat().st_size < 12_000
    assert older.stat().st_size == 10_000
    assert (older.read_text() + errors.read_text()).endswith("shard-0 ended transaction=999\n")
