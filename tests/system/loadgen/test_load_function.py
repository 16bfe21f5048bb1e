"""`run_load` and the command, on the shop in this process."""

import csv
import json
import signal

import pytest
from typer.testing import CliRunner

from raytx import DefiniteError, FaultSettings, IndefiniteError, Settings, connect
from raytx.cli.main import cli
from raytx.loadgen import run_load
from raytx.loadgen.clients.loop import Loop
from raytx.loadgen.results.schema import read_results

SMALL = {"in_process": True, "workload": "uniform", "lines": "1-2", "concurrency": 4}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def command(words):
    return CliRunner().invoke(cli, ["load", "--in-process", "--data=data", *words.split()])


def read_csv(path):
    with path.open(newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


def test_the_headline_and_the_rows_tell_commits_from_aborts(tmp_path):
    result = run_load("data", **SMALL, orders=60, faults={"payment.decline": 0.5}, save="a.json")
    assert result.ok
    assert 0 < result.committed < 60
    assert result.committed_per_s == pytest.approx(
        result.orders_per_s * result.committed / 60, abs=0.2
    )
    orders = result.order_rows()
    aborted = [row for row in orders if row["outcome"] == "aborted"]
    assert (len(orders), len(aborted)) == (60, result.aborted)
    assert {(row["code"], row["service"]) for row in aborted} == {("SIMULATED_DECLINE", "payment")}
    assert result.aborted_latency_ms["max"] == max(row["latency_ms"] for row in aborted)
    assert sum(row["committed"] for row in result.second_rows()) == result.committed
    (saved,) = read_results(tmp_path / "a.json")
    assert saved.model_dump() == result.model_dump()
    assert saved.simulated_failures == {"payment.decline": 0.5}


def test_faults_spare_the_seed_data_and_a_deadline_ends_the_retries():
    faults = {"payment.hang": 1}
    result = run_load("data", **SMALL, orders=4, faults=faults, deadline_ms=1_500)
    assert result.aborted == 4
    assert result.step_retries["payment"] > 0
    assert result.settings["deadline_ms"] == 1_500


def test_a_sweep_over_faults_and_deadlines_gives_one_table_page_and_csv(tmp_path):
    files = "--orders-csv orders.csv --seconds-csv seconds.csv --report page.html"
    done = command(f"--orders 5 --lines 1 --fault payment.decline=0,1 --deadline 1m,2m {files}")
    assert done.exit_code == 0, done.output
    assert "ok in all 4 runs" in done.stdout
    assert "payment.decline=1, deadline 120000 ms: " in " ".join(done.stderr.split())
    found = {
        (row["deadline_ms"], float(row["payment.decline"]), row["outcome"])
        for row in read_csv(tmp_path / "orders.csv")
    }
    assert found == {
        (deadline, *ending)
        for deadline in ("60000", "120000")
        for ending in ((0, "committed"), (1, "aborted"))
    }
    assert sum(int(row["aborted"]) for row in read_csv(tmp_path / "seconds.csv")) == 10
    assert "<code>payment.decline=1</code>" in (tmp_path / "page.html").read_text()


def test_a_result_has_the_faults_that_a_running_deployment_had_besides():
    rehearsal = Settings(rehearsal=True)
    with connect("data", app="raytx.actors.shop:app", settings=rehearsal, in_process=True) as shop:
        shop.set_faults("shipping", FaultSettings(latency_ms=2))
        result = run_load("data", **SMALL, orders=5, faults={"payment.decline": 1})
        assert result.simulated_failures == {"shipping.latency_ms": 2, "payment.decline": 1}
        assert run_load("data", **SMALL, orders=5).committed == 5


def test_a_fault_of_the_timeline_overrides_that_of_the_whole_run(monkeypatch):
    monkeypatch.setattr("raytx.loadgen.timeline.leases.RENEW_S", 0.1)
    faults = {"payment.decline": 1e-9}
    at = ["0s..3s:payment.decline=1"]
    result = run_load("data", **SMALL, rate_per_s=20, duration_s=3, faults=faults, at=at)
    outcomes = [row["outcome"] for row in result.order_rows() if row["ended_s"] < 3]
    assert "committed" not in outcomes[outcomes.index("aborted") + 5 :]


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ("0s..1h:notification.lose_reply=0.000001", "hit no step or message"),
        ("1h..2h:partition=log", "the load had ended by then"),
    ],
)
def test_a_fault_that_does_not_strike_fails_the_run(tmp_path, fault, problem):
    done = command(f"--orders 20 --lines 1 --at {fault} --json --report page.html")
    (failure,) = json.loads(done.stdout)["failures"]
    assert (done.exit_code, problem in failure) == (1, True)
    assert f"NOT OK: {failure}" in (tmp_path / "page.html").read_text()


@pytest.mark.parametrize(
    ("words", "number"),
    [
        ("--rate 50 --duration 3600", signal.SIGINT),
        ("--concurrency 2 --duration 3 --orders 1000000", signal.SIGTERM),
        ("--rate 50,60 --duration 3600 --warm-up 0", signal.SIGINT),
        ("--find-capacity --concurrency 2 --duration 3 --warm-up 0", signal.SIGINT),
        ("--rate 50 --duration 3600 --at 0s..1h:payment.latency_ms=1", signal.SIGINT),
    ],
)
def test_an_interrupted_run_is_reported_and_saved(tmp_path, monkeypatch, words, number):
    record = Loop._record
    signals = [number]

    def record_and_interrupt(loop, *outcome):
        if loop.ended and signals:
            signal.raise_signal(signals.pop())
        return record(loop, *outcome)

    monkeypatch.setattr(Loop, "_record", record_and_interrupt)
    handler = signal.getsignal(number)
    done = command(f"{words} --workload uniform --lines 1 --save result.json")
    (result,) = read_results(tmp_path / "result.json")
    assert (done.exit_code, result.interrupted, result.ok) == (130, True, False)
    assert result.committed > 0
    assert (result.audit["ok"], result.history["ok"]) == (True, True)
    assert signal.getsignal(number) is handler


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("--fault payment.decline=1 --fault payment.decline=0", "payment.decline is given twice"),
        ("--rate 5 --rate 6", "as in --rate 5,6"),
        ("--fault payment.decline=0,5", "less than or equal to 1"),
        ("--fault payment.latency_ms=1,000", "write 1,000 as 1000"),
        ("--fault paymant.decline=0,1", "no service paymant"),
        ("--deadline 0", "--deadline must be"),
        ("--deadline soon", "is not a time"),
        ("--at 1s:kill=log", "drop --in-process"),
        ("--at 1s..2s:freeze=payment", "drop --in-process"),
        ("--at 1s..2s:partition=shard-1", "no actor shard-1"),
        ("--at 1s..2s:log.decline=1", "no service log"),
        ("--at 1s..2s:partition=log --chaos faults=partition", "drop --at"),
        ("--at 1s..2s:partition=log --find-capacity", "needs a steady load"),
        ("--save same.txt --orders-csv ./same.txt", "also the file of --save"),
        ("--history same.txt --report same.txt", "also the file of --history"),
        ("--report saved", "is not an HTML page"),
        ("--seconds-csv saved", "looks like a saved result"),
    ],
)
def test_a_mistake_is_refused_before_anything_starts(tmp_path, words, problem):
    (tmp_path / "saved").write_text('{"schema_version": 2}', encoding="utf-16")
    done = command(words)
    assert (done.exit_code, problem in done.output) == (2, True), done.output
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    "options",
    [{"rate": 5}, {"rate_per_s": [5, 6]}, {"at": "1s:kill=log"}, {"orders": 0}, {"workload": None}],
    ids=str,
)
def test_a_wrong_argument_is_named(tmp_path, options):
    with pytest.raises(DefiniteError, match=next(iter(options))):
        run_load("data", **options)
    assert not (tmp_path / "data").exists()


@pytest.fixture
def failing_loop(monkeypatch):
    """Make the loop fail at its first report after an order has ended."""
    report = Loop._report
    errors = [IndefiniteError("E_UNREACHABLE", "the deployment is gone")]

    def report_or_fail(loop):
        if loop.ended and errors:
            raise errors.pop()
        report(loop)

    monkeypatch.setattr(Loop, "_report", report_or_fail)


@pytest.mark.usefixtures("failing_loop")
@pytest.mark.parametrize(
    "words",
    [
        "--rate 20 --duration 3600",
        "--concurrency 2 --duration 3 --orders 1000000",
        "--rate 20,30 --duration 3600 --warm-up 0",
    ],
)
def test_a_run_that_ends_with_an_error_is_saved(tmp_path, words):
    files = "--save result.json --orders-csv orders.csv"
    done = command(f"{words} --workload uniform --lines 1 {files}")
    (result,) = read_results(tmp_path / "result.json")
    assert "error E_UNREACHABLE" in done.stderr
    assert done.exit_code not in (0, 130)
    assert result.failures == ["the run ended early: E_UNREACHABLE: the deployment is gone"]
    assert (result.audit["ok"], result.history["ok"]) == (True, True)
    assert len(read_csv(tmp_path / "orders.csv")) == result.orders >= result.committed > 0


@pytest.mark.usefixtures("failing_loop")
def test_the_function_saves_the_faults_so_far_before_it_raises(tmp_path):
    at = ["0s..1h:payment.latency_ms=1", "30m..1h:partition=log"]
    with pytest.raises(IndefiniteError, match="is gone"):
        run_load("data", **SMALL, rate_per_s=20, duration_s=3_600, at=at, report="page.html")
    page = (tmp_path / "page.html").read_text()
    assert "NOT OK: the run ended early" in page
    assert page.count('data-name="first commit"') == 1


def test_a_run_that_cannot_be_audited_is_saved_as_unchecked(tmp_path, monkeypatch):
    def audit(*_):
        raise IndefiniteError("E_UNREACHABLE", "the database is gone")

    monkeypatch.setattr("raytx.loadgen.load.audit", audit)
    with pytest.raises(IndefiniteError, match="is gone"):
        run_load("data", **SMALL, orders=5, save="result.json")
    (result,) = read_results(tmp_path / "result.json")
    assert result.committed == 5
    assert (result.ok, result.audit["ok"], result.history["ok"]) == (False, False, False)
