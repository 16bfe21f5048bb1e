"""`raytx up --in-process` under a service manager: its crashes, its stop and its error reports."""

import gzip
import json
import signal
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from polling import WAIT_S, until
from raytx import connect
from signals import send_signal
from silencing_proxy import SilencingProxy, socket_of

APP = Path(__file__).with_name("managed_app.py")


@pytest.fixture
def data(postgres, tmp_path, monkeypatch):
    monkeypatch.setenv("RAYTX_REPORTS_URL", postgres.url)
    monkeypatch.setenv("FOLDER", str(tmp_path))
    return tmp_path / "data"


@pytest.fixture
def tracker():
    """Yields the address of a mock of Sentry, and the events that it has received."""

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            is_zipped = self.headers["Content-Encoding"] == "gzip"
            items = map(json.loads, (gzip.decompress(body) if is_zipped else body).splitlines())
            events.extend(item for item in items if "logentry" in item or "exception" in item)
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_):
            pass

    events = []
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://public@127.0.0.1:{server.server_port}/1", events
        server.shutdown()


def is_reporting(folder, running):
    return (folder / f"reporting in {running.process.pid}").exists()


@pytest.mark.parametrize("how", ["exits", "exits in a thread"])
def test_a_step_beside_a_crashing_call_is_not_quarantined(up, data, tmp_path, how):
    (tmp_path / "slow").touch()
    running = up(data)
    with connect(data, start=False) as client:
        healthy = client.start("report", {}, key="healthy").answer(WAIT_S)
        until(lambda: is_reporting(tmp_path, running))
        client.start("ship", {"how": how}, key="guilty")
    runs = [running]

    def restart():
        assert runs[-1].exit_code() == 70
        runs.append(up(data, waits=False))

    def has_settled():
        if runs[-1].process.poll() is not None:
            restart()
        return len(runs) > 2 and is_reporting(tmp_path, runs[-1])

    # After two crashes, the report has the process to itself, and so gets to its end.
    until(has_settled)
    (tmp_path / "slow").unlink()
    if not runs[-1].events("quarantined"):
        restart()
    until(lambda: runs[-1].events("serving") or runs[-1].process.poll())
    # Nothing shows for which order a thread works.
    assert len(runs[1].events("suspected")) == (2 if how == "exits" else 1)
    blamed = [event["transaction"] for run in runs for event in run.events("quarantined")]
    assert healthy not in blamed
    assert len(blamed) == (how == "exits")


def test_a_clean_stop_counts_against_no_step(up, data, tmp_path):
    (tmp_path / "slow").touch()
    first = up(data, STOP_S_MAX="0.5")
    with connect(data, start=False) as client:
        client.start("report", {}, key="healthy")
        until(lambda: is_reporting(tmp_path, first))
        send_signal(first.process, signal.SIGTERM)
        assert first.exit_code() == 0
        (tmp_path / "slow").unlink()
        second = up(data)
        assert client.lookup(key="healthy").outcome(WAIT_S).committed
    assert second.events("suspected") == []


def test_a_call_that_blocks_is_named_and_blamed_alone(up, data, tmp_path, tracker):
    address, events = tracker
    (tmp_path / "slow").touch()
    first = up(data, "--set", "stuck_after_ms=3000", TRACKER=address)
    with connect(data, start=False) as client:
        client.start("report", {}, key="healthy")
        until(lambda: is_reporting(tmp_path, first))
        guilty = client.start("ship", {"how": "blocks"}, key="guilty").answer(WAIT_S)
    assert first.exit_code() == 3
    assert [event["transaction"] for event in first.events("stuck")] == [guilty]
    until(lambda: any("key: guilty" in event["logentry"]["formatted"] for event in events))
    second = up(data)
    assert [event["transaction"] for event in second.events("suspected")] == [guilty]


@pytest.mark.parametrize("options", [(), ("--listen", "127.0.0.1:0")], ids=["alone", "replica"])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_it_stops_although_its_database_is_silent(up, data, postgres, options, is_repeated):
    limits = {"IS_IMPATIENT": "1", "STOP_S_MAX": "3600" if is_repeated else "1"}
    with SilencingProxy(socket_of(postgres)) as proxy:
        url = f"{proxy.postgres_url()}?schema=stop_{len(options)}_{is_repeated:d}"
        running = up(url, *options, **limits)
        # The stop opens a new connection if the signal has interrupted the only idle one.
        proxy.prepare = lambda link: link.silence()
        proxy.silence()

        def stop():
            send_signal(running.process, signal.SIGTERM)
            return running.process.poll() is not None

        if is_repeated:
            until(stop)
        else:
            stop()
        assert running.exit_code() == 0
    assert bool(running.events("stop_overdue")) != is_repeated
    (event,) = running.events("stop_hurried" if is_repeated else "stop_overdue")
    assert "raytx settle" in event["message"]


@pytest.mark.parametrize("hangs", [False, True])
def test_a_clean_stop_runs_the_exit_handlers_with_a_time_limit(up, data, tmp_path, hangs):
    if hangs:
        (tmp_path / "hangs").touch()
    running = up(data, IS_IMPATIENT="1", STOP_S_MAX="3600")
    with connect(data, start=False) as client:
        client.submit("ship", {"how": "buffers"})
        until((tmp_path / "buffered").exists)
    send_signal(running.process, signal.SIGTERM)
    assert running.exit_code() == 0
    assert (tmp_path / "flushed").exists()


def test_errors_reach_a_tracker_once_with_their_key_and_without_inputs(up, data, tmp_path, tracker):
    address, events = tracker
    order = {"how": "raises", "card": "a value of the input"}
    running = up(data, TRACKER=address)
    with connect(data, start=False) as client:
        client.start("ship", order, key="parcel-1")
        client.start("report", order, key="report-1")
        until(lambda: running.events("parked") and len(running.events("ask_failed")) > 2)
    send_signal(running.process, signal.SIGTERM)
    assert running.exit_code() == 0
    texts = {}
    for event in events:
        name = event["extra"]["raytx"]["event"]
        assert name not in texts
        texts[name] = event["logentry"]["formatted"]
    assert texts.keys() == {"ask_failed", "handler_failed", "parked"}
    for name, key, frame in [
        ("ask_failed", "parcel-1", "in perform_print"),
        ("handler_failed", "report-1", "in prepare_total"),
        ("parked", "report-1", "in prepare_total"),
    ]:
        assert f"key: {key}" in texts[name]
        assert frame in texts[name]
    assert order["card"] not in json.dumps(events)
    assert {event["level"] for event in running.events("parked", "handler_failed")} == {"ERROR"}
    assert [event["message"] for event in running.events("printed")] == ["raytx: importing the app"]
