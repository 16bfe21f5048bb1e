"""An error tracker hears of each error once, and an outage cannot flood it."""

import logging
from contextvars import Context

import pytest
from loguru import logger

from raytx.telemetry import error_reports, event_log
from raytx.telemetry.error_reports import LOGGER, PERIOD_S, REPORTS_MAX, ErrorReports
from raytx.telemetry.event_log import ProcessSink, log_event, send_events_to

TRACEBACK = '  File "shop.py", line {}, in charge\nKeyError: 100%s'


class ReportsRig(logging.Handler):
    def __init__(self):
        super().__init__()
        self.now_s = 0.0
        self.records = []
        self.flushed = 0
        self.reports = ErrorReports(lambda id_: id_ and f"key-{id_}", lambda: self.now_s)

    def emit(self, record):
        self.records.append(record)

    def flush(self):
        self.flushed = len(self.records)

    def note(self, transaction, event="handler_failed", level="ERROR", line=1):
        traceback = TRACEBACK.format(line) if line else ""
        fields = {"transaction": transaction, "step": "100%", "traceback": traceback}
        self.reports.note(level, {"event": event, "message": "it has failed", **fields})


@pytest.fixture
def rig(monkeypatch):
    monkeypatch.setattr(error_reports, "REPORT_S_MAX", None)
    monkeypatch.setattr(error_reports, "LAST_REPORT_S_MAX", None)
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


@pytest.mark.parametrize(
    "quoted",
    [
        "DETAIL:  Failing row contains (1, Elm Street 5,\nElm Town).",
        "CONTEXT:  unnamed portal parameter $1 = 'Elm Street 5'",
        "LINE 1: INSERT INTO orders VALUES ('Elm Street 5')",
        "[SQL: INSERT INTO orders VALUES (%s)]\n[parameters: ('Elm Street 5',)]",
    ],
)
def test_the_values_that_a_database_error_quotes_are_left_out(rig, quoted):
    message = f"DataError: a bad row\n{quoted}"
    traceback = f"{TRACEBACK.format(1)}\n{message}\n{TRACEBACK.format(2)}\n{message}"
    fields = {"transaction": "a", "message": message, "traceback": traceback}
    rig.reports.note("ERROR", {"event": "handler_failed", **fields})
    (record,) = rig.records
    assert "Elm" not in repr(vars(record))
    assert record.getMessage().count("a bad row") == 3
    assert TRACEBACK.format(2) in record.getMessage()


def test_the_report_of_a_hang_is_sent_before_the_process_exits(rig):
    rig.note("a")
    assert rig.flushed == 0
    rig.note("b", "stuck", "CRITICAL")
    assert rig.flushed == 2


@pytest.fixture
def app_lines():
    """Yields the lines that an app's own sink of loguru gets."""
    lines = []
    sink = logger.add(lines.append, level="WARNING", format="{level} {message}")
    yield lines
    logger.remove(sink)


def test_reports_ignore_the_log_level_and_the_sinks_of_an_app_get_errors(
    rig, app_lines, monkeypatch
):
    monkeypatch.setattr(event_log._Sinks, "threshold", logging.ERROR)
    sink = ProcessSink()
    sink.errors = rig.reports
    context = Context()
    context.run(send_events_to, sink, "labels")
    context.run(log_event, "ask_failed", level="WARNING", traceback=TRACEBACK.format(1))
    context.run(log_event, "parked", level="ERROR")
    assert [record.raytx["event"] for record in rig.records] == ["ask_failed", "parked"]
    assert app_lines == ["ERROR parked\n"]
