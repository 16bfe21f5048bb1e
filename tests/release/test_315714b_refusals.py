"""A flow that has sent release 0.2.0's text of `TooLittle` to a provider finishes after the upgrade."""

from pathlib import Path

import pytest

from polling import WAIT_S, until
from raytx import connect
from release import kiosk
from release.reading import raytx, unpack

SENT = {
    "uncaught": "key 'uncaught' has 0; 2 are needed",
    "refused": "key 'refused' has 0; 2 are needed",
    "caught": "TOOLITTLE('CAUGHT', 2, 0, 0): KEY 'CAUGHT' HAS 0; 2 ARE NEEDED",
    "written": "key 'written' has 1; 2 are needed",
    "asleep": "key 'asleep' has 0; 2 are needed",
}


@pytest.mark.parametrize("restarts_again", [False, True])
def test_a_step_that_runs_again_keeps_its_text(restarts_again: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = unpack("kiosk", tmp_path)
    if restarts_again:
        (callers := tmp_path / "callers").mkdir()
        monkeypatch.setenv("KIOSK_OUTAGE", str(callers))
        with connect(data, app=kiosk.app, in_process=True) as client:
            client.submit("sell", {"text": "new"}, key="new", deadline_ms=600_000)
            # The new flow calls the provider, and the sleeper does not
            until(lambda: len([*callers.iterdir()]) == len(SENT))
        monkeypatch.delenv("KIOSK_OUTAGE")
    with connect(data, app=kiosk.app, in_process=True) as client:
        client.signal("delivered", {"text": ""}, key="asleep").answer(WAIT_S)
        outcomes = {way: client.submit("sell", {"text": way}, key=way).outcome(WAIT_S) for way in (*SENT, "new")}
    found = {way: one.code or one.value["text"] for way, one in outcomes.items()}
    assert found == SENT | {"new": "key 'new' has fewer than 2 available"}
    assert raytx(data, "audit")["ok"]
