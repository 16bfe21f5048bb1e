"""Ray's guess at why an actor has exited is replaced by what raytx knows."""

import json

import pytest
from ray._private import worker

from raytx.deploy.supervisor import lost_actors
from raytx.orchestrator.telemetry import event_log

REPORT = "A worker died or was killed. Worker ID: 1f Worker PID: 77 Worker exit detail: OOM killer"


@pytest.mark.parametrize(
    ("last_event", "report", "logged", "printed"),
    [
        ("fatal", REPORT, [], 0),
        ("serving", REPORT, ["actor_lost"], 0),
        ("fatal", "The node is out of disk space", [], 1),
    ],
)
def test_only_an_unexplained_exit_is_reported(  # noqa: PLR0917
    tmp_path, monkeypatch, last_event, report, logged, printed
):
    (tmp_path / "log-77.jsonl").write_text(json.dumps({"event": last_event}, separators=",:"))
    events = []
    texts = []
    monkeypatch.setattr(event_log._Sinks, "logs", tmp_path)
    monkeypatch.setattr(lost_actors, "log_event", lambda event, **_: events.append(event))
    monkeypatch.setattr(worker, "print_to_stdstream", lambda data, **_: texts.append(data))
    lost_actors.report_lost_actors()
    worker.print_to_stdstream({"lines": [report], "pid": "raylet"}, ignore_prefix=False)
    assert events == logged
    assert len(texts) == printed
