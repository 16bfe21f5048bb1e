"""A result as JSON that matches its schema, as a page with plots, and in a comparison."""

from __future__ import annotations

import bz2
import csv
import gzip
import html
import io
import json
import lzma
import re
import sys
from array import array

import matplotlib as mpl
import pytest
from matplotlib.figure import Figure
from rich.console import Console
from typer.testing import CliRunner

from raytx.cli.main import cli
from raytx.errors import DefiniteError
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.clients.cpu_usage import CpuSample, Usage
from raytx.loadgen.clients.ended_orders import EndedOrder
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.results.compare import RunComparison
from raytx.loadgen.results.drawing import as_svg
from raytx.loadgen.results.html_report import write_report
from raytx.loadgen.results.output_files import OutputFiles
from raytx.loadgen.results.run_plots import _capacity, _reasons, _utilisation, plots_of_run
from raytx.loadgen.results.schema import (
    RESULT_SCHEMA,
    CapacityResult,
    FaultResult,
    LoadResult,
    RateResult,
    read_results,
)
from raytx.loadgen.results.summary import Summary, marks_of, seconds_of
from raytx.loadgen.results.sweep import Sweep
from raytx.loadgen.results.sweep_plots import _curves, plots_of_sweep
from raytx.loadgen.workloads.workload import Answer

NS = 1_000_000_000
BEGIN_NS = 5 * NS


class Audit:
    ok = True

    def to_json(self):
        return {"ok": True, "violations": 0, "open": 0, "totals": {}}


def usage():
    samples = [
        CpuSample(BEGIN_NS + int(at_s * NS), {"client": 0.2 * at_s, "log": 0.5 * at_s}, 0.9)
        for at_s in (-0.5, 0.5, 1.0, 1.5, 2.0)
    ]
    found = Usage(restarts=1, samples=samples, deaths=[(BEGIN_NS + NS * 3 // 2, "shard-0")])
    found.cpu_s.update({"client": 0.4, "log": 1.0})
    return found


def tally(latencies=(1_000, 2_000, 50_000)):
    made = Tally(wall_s=2.0, window_s=1.5, ended_in_window=len(latencies))
    made.by_flow["place_order"].add(Answer.COMMITTED, "", len(latencies))
    made.record(array("q", latencies), 0, warm=True)
    made.seconds[0].outcomes[Answer.COMMITTED] = len(latencies)
    made.seconds[0].in_flight = 4
    made.by_flow["place_order"].add(Answer.ABORTED, "OUT_OF_STOCK", 1)
    made.by_flow["place_order"].add(Answer.REJECTED, "E_OVERLOADED", 1)
    made.seconds[2].outcomes.update([Answer.ABORTED, Answer.REJECTED])
    made.seconds[0].offered = 6
    return made


def ended_orders(latency_s=2.1):
    return [EndedOrder("key", "place_order", 2.7 - latency_s, 2.7, Answer.COMMITTED)] * 4


def summary(**changes):
    values = {
        "run": "run",
        "placed": {"orders": 5, "lines": 9},
        "tally": tally(),
        "usage": usage(),
        "audit": Audit(),
        "check": CheckReport(),
        "seed": 1,
        "settings": {"workload": "retail", "concurrency": 4, "warm_up_s": 0.5, "data": "x"},
        "ended": ended_orders(),
        "begin_ns": BEGIN_NS,
        "began_at": "2026-12-22T13:36:41+01:00",
        "capacity": CapacityResult(
            p99_ms_max=50.0,
            rate_per_s=90.0,
            steps=[
                RateResult(
                    rate_per_s=rate, told_per_s=told, p99_ms=9.0, refused=0, holds=bool(rate)
                )
                for rate, told in ((0.0, 100.0), (90.0, 90.0))
            ],
        ),
    }
    return Summary(**{**values, **changes})


def result(**changes):
    return LoadResult.model_validate_json(json.dumps(summary(**changes).to_json()))


def broken():
    found = CheckReport()
    found.add(Invariant.KEPT, "key", "lost")
    return found


def test_a_result_fits_the_schema_and_includes_every_second():
    found = result()
    assert found.schema_version == RESULT_SCHEMA
    assert found.run == "run"
    assert found.orders == 5
    assert found.lines == 9
    assert found.units is None
    assert [
        (second.at_s, second.committed, second.aborted, second.rejected, second.in_flight)
        for second in found.seconds
    ] == [(0, 3, 0, 0, 4), (1, 0, 0, 0, 4), (2, 0, 1, 1, 0)]
    assert [second.offered for second in found.seconds] == [6, 0, 0]
    assert found.seconds[0].p50_ms == pytest.approx(2.0, rel=0.01)
    assert found.seconds[0].cpu_share == {"client": 0.2, "log": 0.5}
    assert [(mark.at_s, mark.what) for mark in found.marks] == [(1.5, "shard-0 gone")]
    assert found.orders_per_s == 2.0
    for part in (found, *found.seconds, *found.marks, found.capacity, *found.capacity.steps):
        # A field that is missing from the schema would be undocumented.
        assert part.model_extra == {}


def test_a_death_caused_by_an_injected_fault_is_marked_only_as_that_fault():
    assert marks_of(usage(), BEGIN_NS, [(BEGIN_NS + NS, "kill shard-0")]) == [
        {"at_s": 1.0, "what": "kill shard-0"}
    ]
    assert seconds_of(Tally(), Usage(), 0) == []


def test_orders_stay_in_flight_through_a_second_without_a_report_of_the_driver():
    made = Tally()
    made.seconds[1].offered = made.seconds[2].offered = 1
    ended = [EndedOrder("key", "buy", 0.5, 2.5, Answer.COMMITTED)]
    assert [second["in_flight"] for second in seconds_of(made, Usage(), 0, ended)] == [1, 1, 0]


def seconds(*samples, last=3):
    made = Tally()
    made.seconds[last]
    kept = [
        CpuSample(BEGIN_NS + int(at_s * NS), {"log": cpu_s}, busy) for at_s, cpu_s, busy in samples
    ]
    return [
        (second["cpu_share"].get("log"), second["busy"])
        for second in seconds_of(made, Usage(samples=kept), BEGIN_NS)
    ]


def test_cpu_and_machine_metrics_cover_the_whole_second():
    halves = [
        (-0.5, 0.0, 0.0),
        (0.0, 0.0, 0.0),
        (0.5, 0.5, 1.0),
        (1.0, 0.6, 0.2),
        (1.5, 0.6, 0.0),
        (2.0, 1.1, 1.0),
    ]
    assert seconds(*halves) == [(0.6, 0.6), (0.5, 0.5), (None, None), (None, None)]


def test_cpu_times_are_interpolated_to_full_seconds():
    beside = [(-0.25, 0.0, 0.0), (0.25, 0.5, 0.5), (0.75, 1.0, 0.5), (1.25, 1.5, 0.5)]
    assert seconds(*beside, last=0) == [(1.0, 0.5)]


def test_a_second_without_a_cpu_reading_is_unknown_and_not_zero():
    gap = [
        (0.0, 0.0, 0.0),
        (0.5, 0.5, 1.0),
        (1.0, 1.0, 1.0),
        (2.6, 1.0, 0.0),
        (3.0, 1.2, 0.5),
        (3.5, 1.7, 1.0),
    ]
    # The last second is measured over the part of it that elapsed.
    assert seconds(*gap) == [(1.0, 1.0), (None, None), (None, None), (1.0, 1.0)]
    assert seconds((0.0, 0.0, 0.0), (0.5, 0.5, 1.0), (1.0, 1.0, 1.0), (1.04, 1.0, 0.0), last=1) == [
        (1.0, 1.0),
        (None, None),
    ]


def test_a_second_with_unknown_cpu_is_not_drawn_as_zero():
    known = result()
    unknown = known.seconds[1].model_copy(update={"cpu_share": {}, "busy": None})
    drawn = known.model_copy(update={"seconds": [known.seconds[0], unknown, known.seconds[0]]})
    axes = Figure().subplots()
    _utilisation(axes, drawn)
    for area in axes.collections:
        assert all(not 1 < x < 2 for path in area.get_paths() for x, _ in path.vertices)
        assert len(area.get_paths()) == 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "not a result"),
        ("{}", "schema_version: Field required"),
        (None, "cannot be read"),
        ("", "is empty"),
    ],
)
def test_a_file_that_is_not_a_result_is_refused(tmp_path, text, message):
    path = tmp_path / "a.json"
    if text is not None:
        path.write_text(text)
    with pytest.raises(DefiniteError, match=message):
        read_results(path)[0]


SAVED = summary(notes=["Zürich's <shop>"]).to_json()
READABLE = json.dumps(SAVED, indent=2, ensure_ascii=False) + "\n"
LAYOUTS = {
    "as saved": json.dumps(SAVED),
    "Windows' line ends": READABLE.replace("\n", "\r\n"),
    "old Mac's line ends": READABLE.replace("\n", "\r"),
    "empty lines around it": f"\n \n{READABLE}\n\n",
    "sorted, with tabs": json.dumps(SAVED, indent="\t", sort_keys=True),
    "without spaces": json.dumps(SAVED, separators=(",", ":"), ensure_ascii=False),
    "JavaScript's whole numbers": re.sub(r"\.0(?=,?\n)", "", READABLE),
    "PowerShell's escapes": READABLE.replace("'", r"\u0027").replace("<", r"\u003c"),
}
ENCODINGS = [
    (mark, encoding)
    for encoding in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le")
    for mark in ("", "\ufeff")
]


@pytest.mark.parametrize(("mark", "encoding"), ENCODINGS)
def test_every_file_encoding_gives_the_same_result(tmp_path, mark, encoding):
    path = tmp_path / "result.json"
    expected = LoadResult.model_validate_json(json.dumps(SAVED))
    for layout, text in LAYOUTS.items():
        path.write_bytes((mark + text).encode(encoding))
        assert read_results(path)[0] == expected, layout


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        pytest.param(READABLE.encode("cp1252"), "save it as UTF-8", id="code page"),
        pytest.param(f"Monday's run\n{READABLE}".encode(), "not JSON: .* line 1 ", id="title"),
        pytest.param(READABLE.encode() * 2, "not JSON: Extra data", id="appended to another"),
        pytest.param(
            READABLE.replace(": 2.0", ": 2,0").encode(), "not JSON: .* line", id="decimal commas"
        ),
        pytest.param(
            READABLE.replace('"wall_s"', '"Wall_S"').encode(),
            "wall_s: Field required",
            id="letter case",
        ),
    ],
)
def test_a_damaged_result_is_refused_with_the_cause(tmp_path, content, cause):
    path = tmp_path / "result.json"
    path.write_bytes(content)
    with pytest.raises(DefiniteError, match=cause):
        read_results(path)[0]


@pytest.mark.parametrize(("packer", "name"), [(gzip, "gzip"), (bz2, "bzip2"), (lzma, "xz")])
def test_a_compressed_result_is_reported_as_compressed(tmp_path, packer, name):
    path = tmp_path / "a.json"
    path.write_bytes(packer.compress(json.dumps(summary().to_json()).encode()))
    with pytest.raises(DefiniteError, match=f"compressed with {name}: unpack"):
        read_results(path)[0]


@pytest.mark.parametrize(
    ("changed", "field"),
    [
        ({"settings": {"warm_up_s": "0.5"}}, "settings.warm_up_s"),
        ({"settings": {"deployment": None}}, "settings.deployment"),
        ({"began_at": "22.12.2026 13:36"}, "began_at"),
        ({"latency_histogram": "HISTFAAAAC"}, "latency_histogram"),
        ({"latency_histogram": ""}, "latency_histogram"),
    ],
)
def test_a_result_that_the_report_and_comparison_cannot_use_is_refused(tmp_path, changed, field):
    path = tmp_path / "a.json"
    path.write_text(json.dumps(summary().to_json() | changed))
    with pytest.raises(DefiniteError, match=f"not a result of raytx load: {field}"):
        read_results(path)[0]


def test_another_schema_is_refused(tmp_path):
    path = tmp_path / "a.json"
    path.write_text(json.dumps({**summary().to_json(), "schema_version": RESULT_SCHEMA + 1}))
    with pytest.raises(DefiniteError, match="this version supports"):
        read_results(path)[0]
    # The version is rejected regardless of the other fields.
    path.write_text(json.dumps({"schema_version": RESULT_SCHEMA + 1}))
    with pytest.raises(DefiniteError, match=f"has schema {RESULT_SCHEMA + 1}"):
        read_results(path)[0]
    path.write_text(json.dumps(summary().to_json()))
    assert read_results(path)[0] == result()


def test_fields_from_a_later_version_are_kept(tmp_path):
    path = tmp_path / "a.json"
    plain = summary().to_json()
    for part in (
        plain,
        plain["seconds"][0],
        plain["marks"][0],
        plain["capacity"],
        plain["capacity"]["steps"][0],
    ):
        part["later"] = 7
    path.write_text(json.dumps(plain))
    found = read_results(path)[0]
    for part in (found, found.seconds[0], found.marks[0], found.capacity, found.capacity.steps[0]):
        assert part.model_extra == {"later": 7}


def test_the_report_page_is_self_contained_and_shows_the_run(tmp_path):
    path = tmp_path / "report.html"
    write_report([result().model_copy(update={"machine": "build-3"})], path)
    page = path.read_text()
    assert page.count("<svg") == 9
    assert "<title>raytx load retail, 2026-12-22 13:36 UTC+01:00, build-3 (" in page
    for text in (
        "Latency distribution",
        "offered",
        "OUT_OF_STOCK",
        "E_OVERLOADED",
        "shard-0 gone",
        "warm-up",
        "whole machine",
        "p99",
        "Capacity search",
        "audit ok",
    ):
        assert text in page, text
    for outside in ("<script", "src=", "@import", 'href="http'):
        assert outside not in page, outside


def test_the_report_page_of_a_failed_run_says_so_and_escapes_its_text(tmp_path):
    path = tmp_path / "report.html"
    plain = {
        **summary().to_json(),
        "ok": False,
        "wrong_outcomes": ["K <b>key</b>"],
        "seconds": [],
        "capacity": None,
    }
    write_report([LoadResult.model_validate(plain)], path)
    assert "NOT OK: K &lt;b&gt;key&lt;/b&gt;" in path.read_text()
    write_report([LoadResult.model_validate({**plain, "cpu_us_per_order": {}})], path)
    assert "<th>CPU per order</th><td>none</td>" in path.read_text()
    with pytest.raises(DefiniteError, match="--report"):
        write_report([result()], tmp_path / "none" / "report.html")


def test_compared_results_are_shown_as_ratios():
    faster = summary(
        tally=tally((500, 1_000, 25_000)),
        ended=ended_orders(1.05),
        settings={"workload": "retail", "concurrency": 8, "data": "y"},
    )
    faster.tally.ended_in_window = 6
    compared = RunComparison([result(), faster.result()], ["a.json", "b.json"])
    figures = compared.to_json()["figures"]
    assert figures["orders/s"] == {"values": [2.0, 4.0], "ratios": [1.0, 2.0]}
    assert figures["latency max ms"]["ratios"][1] == pytest.approx(0.5, rel=0.01)
    assert figures["unknown of 100"]["ratios"][1] is None
    assert compared.to_json()["differing_settings"] == {
        "concurrency": [4, 8],
        "warm_up_s": [0.5, None],
    }
    console = Console(width=120)
    with console.capture() as text:
        console.print(compared.render())
    assert "2.00" in text.get()
    assert re.search("concurrency 4.*\n.*warm_up_s 0.5.*concurrency 8", text.get())


def test_results_with_equal_settings_are_headed_by_their_files():
    other = summary(settings={**summary().settings, "concurrency": 8}).result()
    console = Console(width=200, record=True, file=io.StringIO())
    console.print(RunComparison([result(), result(), other], ["old", "new", "more"]).render())
    text = console.export_text()
    assert [name for name in ("old", "new", "more") if name in text] == ["old", "new"]


def test_a_sweep_has_a_line_for_each_number_of_shards(tmp_path):
    runs = [
        summary(settings={"concurrency": count, "deployment": {"shards": shards}}).result()
        for shards in (1, 2)
        for count in (1, 16, 256)
    ]
    saved = tmp_path / "sweep.json"
    saved.write_text(json.dumps(Sweep(runs).to_json()))
    axes = Figure().subplots()
    _curves("p99", axes, Sweep(read_results(saved)))
    assert {line.get_label(): len(line.get_xdata()) for line in axes.lines} == {
        "1 shard": 3,
        "2 shards": 3,
    }
    page = tmp_path / "page.html"
    assert CliRunner().invoke(cli, ["load", "report", str(saved), str(page)]).exit_code == 0
    assert page.read_text().count("<svg") == 2
    write_report(runs[-1:], page)
    assert re.search("<h1>.*2 shards, 256 in flight</h1>", page.read_text())
    failed = Sweep([*runs, runs[0].model_copy(update={"ok": False})])
    assert (failed.ok, failed.rows()[-1]["checks"]) == (False, "FAILED")


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("--concurrency 1,x", "neither a number nor a list"),
        ("--concurrency 1,000", "write 1,000 as 1000"),
        ("--shards 1,65", "from 1 to 64"),
        ("--concurrency 1,2 --rate 5", "for a closed loop"),
        ("--concurrency 4,1 --processes 2", "too low"),
        ("--shards 1,2 --find-capacity", "--find-capacity"),
        ("--rate 1,2 --dry-run", "a single run"),
    ],
)
def test_a_wrong_sweep_is_refused_before_its_first_run(tmp_path, options, problem):
    ended = CliRunner().invoke(cli, ["load", "--data", str(tmp_path / "data"), *options.split()])
    assert (ended.exit_code, problem in " ".join(ended.output.split())) == (2, True)
    assert not (tmp_path / "data").exists()


def test_the_environments_of_two_runs_are_also_compared():
    first, second = (
        summary(
            seed=shards,
            settings={
                "orders": orders,
                "data": str(shards),
                "deployment": {
                    "shards": shards,
                    "transport": transport,
                    "faults": faults,
                    "retention_ms": 1,
                },
            },
        )
        for shards, transport, faults, orders in (
            (1, "direct", {}, 10),
            (4, "ray", {"payment": {"decline": 0.1}}, None),
        )
    )
    compared = RunComparison([first.result(), second.result()], ["a.json", "b.json"])
    assert compared.differing == {
        "faults": [{}, {"payment": {"decline": 0.1}}],
        "orders": [10, None],
        "seed": [1, 4],
        "shards": [1, 4],
        "transport": ["direct", "ray"],
    }


def test_a_report_without_its_library_is_refused_before_anything_is_placed(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    ended = CliRunner().invoke(
        cli, ["load", "--data", str(tmp_path / "data"), "--report", str(tmp_path / "r.html")]
    )
    assert ended.exit_code == 2
    assert "raytx[report]" in ended.output
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("option", ["--save", "--report"])
@pytest.mark.parametrize("place", ["none/file", "."])
def test_a_file_that_cannot_be_written_is_refused_before_anything_is_placed(
    tmp_path, monkeypatch, option, place
):
    monkeypatch.setattr("raytx.loadgen.load.run_plan", lambda *_: pytest.fail("it was placed"))
    ended = CliRunner().invoke(
        cli, ["load", "--data", str(tmp_path / "data"), option, str(tmp_path / place)]
    )
    assert ended.exit_code == 2
    assert f"{option}: {tmp_path / place} cannot be written" in ended.output


def test_a_file_in_a_data_directory_that_does_not_exist_yet_is_accepted(tmp_path, monkeypatch):
    class PlacedError(Exception):
        """Signals that the run got as far as placing orders."""

    def run(*_: object) -> None:
        raise PlacedError

    monkeypatch.setattr("raytx.loadgen.load.run_plan", run)
    data = tmp_path / "data"
    ended = CliRunner().invoke(
        cli, ["load", "--data", str(data), "--save", str(data / "result.json")]
    )
    assert isinstance(ended.exception, PlacedError)


@pytest.mark.parametrize(("found", "code"), [({}, 2), ({"check": broken()}, 1)])
def test_the_result_is_shown_even_if_its_files_cannot_be_written(
    tmp_path, monkeypatch, found, code
):
    place = tmp_path / "place"
    page = tmp_path / "page.html"
    place.mkdir()

    def run_plan(_plan, _console, _keep):
        place.rmdir()
        return summary(**found)

    monkeypatch.setattr("raytx.loadgen.load.run_plan", run_plan)
    ended = CliRunner().invoke(
        cli,
        [
            "load",
            "--data",
            str(tmp_path / "data"),
            "--save",
            str(place / "a.json"),
            "--report",
            str(page),
            "--json",
        ],
    )
    assert ended.exit_code == code
    assert json.loads(ended.stdout)["run"] == "run"
    assert "--save: " in ended.stderr
    assert "<svg" in page.read_text()


def test_commands_compare_and_plot_saved_results(tmp_path):
    first = tmp_path / "a.json"
    second = tmp_path / "b.json"
    page = tmp_path / "page.html"
    first.write_text(json.dumps(summary().to_json()))
    second.write_text(json.dumps(summary(ended=ended_orders(0.21)).to_json()))
    compared = CliRunner().invoke(cli, ["load", "compare", str(first), str(second), "--json"])
    assert compared.exit_code == 0
    assert json.loads(compared.output)["figures"]["latency max ms"]["ratios"][1] == pytest.approx(
        0.1, rel=0.01
    )
    assert (
        "ratio to the first"
        in CliRunner().invoke(cli, ["load", "compare", str(first), str(second)]).output
    )
    assert CliRunner().invoke(cli, ["load", "report", str(first), str(page)]).exit_code == 0
    assert "<svg" in page.read_text()
    wrong = CliRunner().invoke(cli, ["load", "compare", str(first), str(page)])
    assert wrong.exit_code == 2
    assert "not a result of raytx load" in wrong.output


@pytest.mark.parametrize("code", ["PAY_$5_OR_$10", r"$\frac$", r"A\$B", "在庫切れ", "<b>&"])
def test_an_error_code_is_not_interpreted_as_markup_in_a_plot(code):
    found = result().model_copy(update={"aborted_by_code": {code: 1}})
    with mpl.rc_context({"text.usetex": True}):
        assert f">{html.escape(code)}</text>" in as_svg(_reasons, found)


def test_the_plot_has_one_bar_per_abort_reason_and_groups_the_rarest_reasons():
    aborted = {"E_UNAVAILABLE": 900, "LONG\n" * 100: 800} | {f"NO_{at}": 2 for at in range(500)}
    found = result().model_copy(
        update={"aborted_by_code": aborted, "rejected_by_code": {"E_UNAVAILABLE": 700}}
    )
    axes = Figure().subplots()
    _reasons(axes, found)
    labels = [label.get_text() for label in axes.get_yticklabels()]
    assert labels[:3] == ["E_UNAVAILABLE", "LONG LONG LONG LONG LONG LO…", "E_UNAVAILABLE"]
    assert len(labels) == 12
    assert labels[-1] == "492 others"
    assert [bar.get_width() for bar in axes.patches] == [900, 800, 700, *[2] * 8, 984]


def test_the_axis_of_a_capacity_search_has_plain_numbers():
    assert "$" not in as_svg(_capacity, result())


def test_codes_and_settings_are_not_interpreted_as_markup_in_a_terminal():
    found = summary()
    next(iter(found.tally.by_flow.values())).aborted_by_code["[/red]"] = 1
    other = result().model_copy(update={"settings": {"trace": "[/old].csv"}, "orders_per_s": 2e6})
    console = Console(width=200, record=True, file=io.StringIO())
    console.print(found.render(), RunComparison([result(), other], "ab").render())
    text = console.export_text()
    assert [part for part in ("[/red]", "[/old].csv", "2,000,000") if part not in text] == []


def with_faults(**values):
    faults = {"payment": {"decline": 0.0, "transient": 0.0, "seed": 1} | values}
    return result(settings={"concurrency": 4, "deployment": {"shards": 1, "faults": faults}})


def printed(content):
    console = Console(width=250, record=True, file=io.StringIO())
    console.print(content.render())
    return console.export_text()


def test_a_heading_shows_the_whole_value_that_differs_and_no_other():
    text = printed(RunComparison([with_faults(), with_faults(transient=0.203125)], "ab"))
    assert re.search(r"payment.transient 0 .* payment.transient 0.203125", text)
    assert "decline" not in text
    traces = [result(settings={"trace": f"{'folder/' * 10}{day}.csv"}) for day in ("mon", "tue")]
    assert re.search("mon.csv.*tue.csv", printed(RunComparison(traces, "ab")))


def test_a_sweep_over_a_fault_is_plotted_against_that_fault():
    sweep = Sweep([with_faults(decline=share) for share in (0.5, 0.0, 0.1)])
    assert [row["payment.decline"] for row in sweep.rows()] == ["0.5", "0", "0.1"]
    title, plot = plots_of_sweep(sweep)[0]
    axes = Figure().subplots()
    plot(axes, sweep)
    assert title == "Committed orders against payment.decline"
    assert [list(line.get_xdata()) for line in axes.lines] == [[0.0, 0.1, 0.5]]


def test_each_fault_is_shaded_on_the_plots_and_its_text_is_escaped(tmp_path):
    fault = FaultResult(
        fault="partition=<b>", kind="partition", actor="<b>", begin_s=0.5, end_s=2, strikes=1
    )
    fault = fault.model_copy(update={"aborted_by_code": {"<i>": 3}, "first_commit_s": 0.25})
    found = result(timeline=[fault], settings={"at": ["0.5s..2s:partition=<b>"]})
    for _, plot in plots_of_run(found)[:4]:
        axes = Figure().subplots()
        plot(axes, found)
        assert [(shade.get_x(), shade.get_width()) for shade in axes.patches] == [(0.5, 1.5)]
    assert [row["faults"] for row in found.second_rows()] == ["partition=<b>", "partition=<b>", ""]
    for runs in ([found], [found, found]):
        write_report(runs, tmp_path / "page.html")
        page = (tmp_path / "page.html").read_text()
        assert all(text in page for text in ("3 &lt;i&gt;", "0.25 s", "2s:partition=&lt;b&gt;"))
        assert "<i>" not in page
        assert "=<b>" not in page


@pytest.mark.parametrize("code", ["=1+1", "+1", "-1", "@SUM(A1)", "\t=1", " =1", "\r=1"])
def test_a_code_does_not_become_a_formula_in_a_spreadsheet(tmp_path, code):
    found = summary(ended=[EndedOrder('a,\n"b', "buy", 1, 2, Answer.ABORTED, code)]).result()
    path = tmp_path / "orders.csv"
    (write,) = OutputFiles(orders_csv=path).writers({}, [found])
    write()
    with path.open(newline="") as file:
        (row,) = csv.DictReader(file)
    assert (row["code"], row["key"], row["latency_ms"]) == (f"'{code}", 'a,\n"b', "1000")
    assert found.order_rows()[0]["code"] == code


@pytest.mark.parametrize("name", ["b.json", "b.html"])
def test_a_page_never_replaces_a_result_but_shows_several(tmp_path, name):
    files = [tmp_path / "a.json", tmp_path / name]
    for file in files:
        file.write_text(json.dumps(SAVED))
    words = ["load", "report", *map(str, files)]
    assert CliRunner().invoke(cli, words).exit_code == 2
    assert json.loads(files[1].read_text()) == json.loads(files[0].read_text())
    page = tmp_path / "page.html"
    page.write_text("<!doctype html>")
    assert CliRunner().invoke(cli, [*words, str(page)]).exit_code == 0
    assert all(f">{file}</td>" in page.read_text() for file in files)


def test_a_result_without_the_newer_fields_still_opens(tmp_path):
    newer = {"committed_per_s", "committed_latency_ms", "aborted_latency_ms", "step_retries"}
    newer |= {"timeline", "failures", "interrupted"}
    plain = {
        name: value
        for name, value in summary(check=broken()).to_json().items()
        if name not in newer
    }
    path = tmp_path / "old.json"
    path.write_text(json.dumps(plain))
    (old,) = read_results(path)
    assert old.committed_per_s == 1.5
    assert old.why_not_ok == ["K key: lost"]
    write_report([old, result()], tmp_path / "page.html")
    assert "K key: lost" in (tmp_path / "page.html").read_text()
