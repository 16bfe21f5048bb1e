"""An operator follows the advice of `raytx status` about a schedule."""

import re
import time
from datetime import UTC, datetime, timedelta

import pytest

from polling import until
from raytx import App, DefiniteError, Operator, Schedule, connect
from release.reading import raytx
from simulation.club import Entry, booking, ledger, seats

NOW = datetime.now(UTC)


def entry_of(at: datetime) -> Entry:
    if at < NOW - timedelta(days=2):
        raise LookupError("there is no rate for this day")
    return Entry(name=at.date().isoformat())


daily = Schedule("daily", booking, cron=f"0 {(NOW.hour + 12) % 24} * * *", input=entry_of)
app = App(services=[ledger, seats], flows=[booking], schedules=[daily])


def test_the_advised_command_drops_one_tick_once_and_status_reports_it(tmp_path, monkeypatch):
    data = tmp_path / "data"
    real_ns = time.time_ns
    with monkeypatch.context() as patched:
        patched.setattr(time, "time_ns", lambda: real_ns() - 3 * 86_400 * 10**9)
        connect(data, app=app, in_process=True).close()
    with connect(data, app=app, in_process=True) as client:
        until(lambda: raytx(data, "status")["schedules"][0]["code"])
        (advice,) = (one for one in raytx(data, "status")["advice"] if "daily" in one["what"])
        command = re.search("`raytx (catch-up [^`]*)`", advice["do"])[1].split()
        tick = command[-1]
        operator = Operator(client)
        for wrong, problem in (
            ({"skip_tick": ""}, f"it is stuck at {tick}"),
            ({"skip_tick": "2020-01-01T00:00:00Z"}, f"it is stuck at {tick}"),
            ({"skip_tick": tick, "skip": True}, "not both"),
        ):
            with pytest.raises(DefiniteError, match=f"E_INVALID_INPUT: skip_tick: .*{problem}"):
                operator.catch_up("daily", who="ann", **wrong)
        raytx(data, *command)
        until(lambda: len(raytx(data, "list", "--state", "committed")["transactions"]) == 2)
        with pytest.raises(DefiniteError, match="not stuck at any tick"):
            operator.catch_up("daily", skip_tick=f"daily/{tick}", who="ann")
    with connect(data, app=app, in_process=True):
        (advice,) = (one for one in raytx(data, "status")["advice"] if "daily" in one["what"])
    assert re.fullmatch(f"schedule daily skipped 1 tick .* {tick}", advice["what"])
