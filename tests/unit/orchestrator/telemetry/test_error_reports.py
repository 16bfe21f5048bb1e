"""An error tracker hears of each error once, and an outage cannot flood it."""

import logging

import pytest

from raytx.orchestrator.telemetry import error_reports
from raytx.orchestrator.telemetry.error_reports import LOGGER, PERIOD_S, REPORTS_MAX, ErrorReports

TRACEBACK = '  File "shop.py", line {}, in charge\nKeyError: 100%s'


class ReportsRig(logging.Handler):
    def __init__(self):
        super().__init__()
        self.now_s = 0.0
        self.records = []
        self.reports = ErrorReports(lambda id_: id_ and f"key-{id_}", lambda: self.now_s)

    def emit(self, record):
        self.records.append(record)

    def note(self, transaction, event="handler_failed", level="ERROR", line=1):
        traceback = TRACEBACK.format(line) if line else ""
        fields = {"transaction": transaction, "step": "100%", "traceback": traceback}
        self.reports.note(level, {"event": event, "message": "it has failed", **fields})


@pytest.fixture
def rig(monkeypatch):
    monkeypatch.setattr(error_reports, "REPORT_S_MAX", None)
    made = ReportsRig()
    logging.getLogger(LOGGER).addHandler(made)
    yield made
    logging.getLogger(LOGGER).removeHandler(made)


def test_retries_are_reported_once_and_another_error_anew(rig):
    for line in (1, 1, 2, 1):
        rig.note("a", line=line)
    first, _ = rig.records
    assert "key: key-a" in first.getMessage()
    assert first.getMessage().endswith(TRACEBACK.format(1))
    assert first.exc_info is None


def test_an_error_of_many_orders_is_reported_at_a_limited_rate(rig):
    for number in range(100):
        rig.note(str(number))
    assert len(rig.records) == REPORTS_MAX
    assert len({record.msg for record in rig.records}) == 1
    rig.now_s += PERIOD_S
    rig.note("later")
    assert f"{100 - REPORTS_MAX} similar errors" in rig.records[-1].getMessage()


def test_a_parking_has_the_traceback_that_led_to_it(rig):
    rig.note("a", "ask_failed", "WARNING")
    rig.note("a", "parked", line=0)
    assert [record.raytx["traceback"] for record in rig.records] == [TRACEBACK.format(1)] * 2


def test_expected_failures_and_warnings_are_not_reported(rig):
    rig.note("a", "ask_failed", "WARNING", line=0)
    rig.note("a", "suspected", "WARNING")
    assert rig.records == []
