"""Prometheus' text format, and the command that prints it."""

from __future__ import annotations

import io
import json

from msgspec.structs import replace
from rich.console import Console
from typer.testing import CliRunner

from raytx.cli.main import cli
from raytx.cli.status import tables
from raytx.telemetry.prometheus import (
    TARGETS,
    agents_of,
    of_deployment,
    own_lines,
    to_text,
    write_targets,
)
from raytx.wire.statuses import ActorStatus
from unit.telemetry.prometheus_fixtures import status_of_a_shard

NAMESPACE = "raytx-5a579b33-623dd8d120a0"


def test_a_sample_is_one_line_with_its_type_before_it() -> None:
    lines = to_text(
        [status_of_a_shard(), ActorStatus(name="log", state="unreachable")], NAMESPACE
    ).splitlines()
    own = 'actor="shard-0",deployment="raytx-5a579b33"'
    counted = lines.index(
        r'ray_raytx_transactions_total{actor="shard-0",code="said \"no\"\\",'
        'deployment="raytx-5a579b33",outcome="aborted",saga="buy"} 7.0'
    )
    assert lines[counted - 1] == "# TYPE ray_raytx_transactions_total counter"
    assert "# TYPE ray_raytx_open gauge" in lines
    assert f'ray_raytx_append_ms_bucket_total{{{own},le="7"}} 1.0' in lines
    assert f'ray_raytx_append_ms_bucket_total{{{own},le="3"}} 0.0' in lines
    assert f"ray_raytx_append_ms_count_total{{{own}}} 1.0" in lines
    assert len({line for line in lines if line.startswith("# TYPE")}) == 5


def test_without_actors_there_is_no_text() -> None:
    assert to_text([], "") == to_text([ActorStatus(name="log")], "") == ""


def test_only_raytx_metrics_are_kept_from_a_scrape() -> None:
    text = (
        "# HELP ray_tasks x\nray_tasks 1\n# HELP ray_raytx_open y\n# TYPE ray_raytx_open gauge\n"
        "ray_raytx_open 3\n"
    )
    assert (
        own_lines(text)
        == "# HELP ray_raytx_open y\n# TYPE ray_raytx_open gauge\nray_raytx_open 3\n"
    )


def test_only_one_deployments_metrics_are_read_from_a_shared_clusters_agents() -> None:
    first = status_of_a_shard()
    second = replace(first, name="shard-1")
    theirs = to_text([first], "raytx-0badcafe-1")
    silent = "# no answer from a node\n"
    scraped = theirs + to_text([first], NAMESPACE) + silent + to_text([second], NAMESPACE)
    assert of_deployment(scraped, NAMESPACE) == silent + to_text([first, second], NAMESPACE)
    assert of_deployment(theirs, NAMESPACE) == ""


def test_the_table_shows_values_and_quantiles() -> None:
    console = Console(width=200, file=io.StringIO())
    console.print(tables({"shard-0": status_of_a_shard().figures, "log": None}))
    shown = console.file.getvalue()
    (line,) = [line for line in shown.splitlines() if line.startswith("transactions")]
    assert line.split()[:2] == ["transactions", "shard-0"]
    assert line.split()[-1] == "7"
    assert "append_ms" in shown
    assert "no answer from log" in shown


def test_the_shipped_dashboard_and_alerts_print_without_a_deployment() -> None:
    printed = CliRunner().invoke(cli, ["metrics", "--grafana"])
    assert json.loads(printed.stdout)["title"] == "raytx"
    assert "alert: RaytxParked" in CliRunner().invoke(cli, ["metrics", "--alerts"]).stdout


def test_the_exit_code_is_3_without_a_running_deployment(tmp_path) -> None:
    assert CliRunner().invoke(cli, ["metrics", "--data", str(tmp_path)]).exit_code == 3


def test_prometheus_finds_the_agents_in_one_file(tmp_path) -> None:
    nodes = [
        {"Alive": True, "NodeManagerAddress": "127.0.0.2", "MetricsExportPort": 40807},
        {"Alive": False, "NodeManagerAddress": "127.0.0.2", "MetricsExportPort": 40808},
    ]
    for _ in range(2):
        write_targets(tmp_path / TARGETS, agents_of(nodes))
    assert [path.name for path in tmp_path.iterdir()] == [TARGETS]
    assert json.loads((tmp_path / TARGETS).read_text()) == [{"targets": ["127.0.0.2:40807"]}]
