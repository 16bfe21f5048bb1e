"""The dashboard and the alert rules of raytx use metrics and labels that exist."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from raytx.actors.runtime import metrics as meter
from raytx.actors.runtime import worker_actor
from raytx.cli.status import ALERTS, GRAFANA, shipped
from raytx.orchestrator.shard import metrics as shard_meter
from raytx.orchestrator.transaction_log import actor as log_meter
from raytx.telemetry import metrics as figures
from raytx.telemetry.metric_names import (
    ACTOR,
    DEPLOYMENT,
    METRICS,
    PREFIX,
    RAY_PREFIX,
    Type,
    described,
)
from raytx.telemetry.prometheus import TARGETS

OWN = RAY_PREFIX + PREFIX
NAMED = re.compile(rf"\b{OWN}(\w+)\b(?:\{{([^}}]*)\}})?")
GROUPED = re.compile(r"\b(?:by|without)\s*\(([^)]*)\)\s*\(")
LABEL = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)")
SHOWN = re.compile(r"\{\{\s*(?:\$labels\.)?(\w+)\s*\}\}")
# An expression, and the text that is shown with it.
Query = tuple[str, str]


def problems(query: Query) -> list[str]:
    """The names and labels in a query that are not in the registry."""
    expression, text = query
    found = [
        reported
        for name, selector in NAMED.findall(expression)
        for reported in _unknown(name, LABEL.findall(selector))
    ]
    if not NAMED.search(expression):
        found.append(f"no metric of raytx in {expression!r}")
    grouped: set[str] = set()
    for group in GROUPED.finditer(expression):
        labels = re.findall(r"\w+", group[1])
        grouped.update(labels)
        inner = NAMED.search(expression, group.end())
        found += _unknown(inner[1], labels) if inner else [f"nothing is grouped by {labels}"]
    found += [
        f"label {label!r} is shown, but not grouped by"
        for label in SHOWN.findall(text)
        if label not in grouped
    ]
    return found


def _unknown(name: str, labels: list[str]) -> list[str]:
    total = name.endswith("_total")
    try:
        _, known = described(name.removesuffix("_total"))
    except KeyError:
        return [f"there is no metric {name!r}"]
    found = [
        f"{name} has no label {label!r}"
        for label in labels
        if label not in (*known, ACTOR, DEPLOYMENT)
    ]
    return (
        found
        if total is rises(name)
        else [*found, f"{name!r} is exported {'without' if total else 'with'} _total"]
    )


def rises(name: str) -> bool:
    metric = METRICS.get(name.removesuffix("_total"))
    # The parts of a histogram are counters.
    return metric is None or metric.type is not Type.GAUGE


def dashboard_queries(text: str) -> Iterator[Query]:
    for panel in json.loads(text)["panels"]:
        for target in panel.get("targets", []):
            yield target["expr"].replace("$__rate_interval", "5m"), target["legendFormat"]


def alert_queries(text: str) -> Iterator[Query]:
    for group in yaml.safe_load(text)["groups"]:
        for rule in group["rules"]:
            reported = "".join(rule["annotations"].values())
            yield (
                rule["expr"],
                "".join(
                    found
                    for found in re.findall(r"\{\{[^}]*\}\}", reported)
                    if "$value" not in found
                ),
            )


def test_the_dashboard_queries_only_existing_metrics() -> None:
    queries = list(dashboard_queries(shipped(GRAFANA)))
    assert len(queries) > 30
    assert [reported for query in queries for reported in problems(query)] == []


def test_the_alerts_query_only_existing_metrics() -> None:
    queries = list(alert_queries(shipped(ALERTS)))
    assert len(queries) > 10
    assert [reported for query in queries for reported in problems(query)] == []


def test_no_panel_or_alert_mixes_deployments() -> None:
    for expression, _ in dashboard_queries(shipped(GRAFANA)):
        assert [
            selector
            for _, selector in NAMED.findall(expression)
            if 'deployment="$deployment"' not in selector
        ] == []
    for expression, _ in alert_queries(shipped(ALERTS)):
        groups = re.findall(r"\b(?:sum|max|min|count|avg)\b(?: by \(([^)]*)\))?", expression)
        assert groups
        assert [group for group in groups if DEPLOYMENT not in group] == []


def test_every_registered_metric_is_reported_by_an_actor() -> None:
    meters = "".join(
        Path(module.__file__).read_text()
        for module in (shard_meter, log_meter, meter, worker_actor, figures)
    )
    assert [name for name in METRICS if f'"{name}"' not in meters] == []


# Prometheus accepts * only in the last part of a path, and only these extensions. See
# `patFileSDName` in its discovery/file package.
SD_FILE = re.compile(r"[^*]*(\*[^/]*)?\.(json|yml|yaml|JSON|YML|YAML)")


def refused_files(configuration: dict) -> list[str]:
    return [
        path
        for job in configuration["scrape_configs"]
        for found in job["file_sd_configs"]
        for path in found["files"]
        if not SD_FILE.fullmatch(path)
    ]


def test_the_documented_configuration_is_valid_for_prometheus() -> None:
    page = (Path(__file__).parents[3] / "docs/how-to/use-with-ray.md").read_text()
    (block,) = [
        block
        for block in re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
        if "scrape_configs" in block
    ]
    configuration = yaml.safe_load(block)
    assert configuration.keys() == {"scrape_configs", "rule_files"}
    (job,) = configuration["scrape_configs"]
    assert job.keys() == {"job_name", "file_sd_configs", "authorization"}
    assert refused_files(configuration) == []
    assert Path(job["file_sd_configs"][0]["files"][0]).name == TARGETS


@pytest.mark.parametrize(
    "path",
    [
        "/tmp/raytx-*/session_latest/prom_metrics_service_discovery.json",
        "/srv/*/prometheus.json",
        "/srv/**/a.yml",
        "/srv/orders/prometheus",
        "/srv/orders/prometheus.txt",
    ],
)
def test_a_path_that_prometheus_refuses_is_caught(path: str) -> None:
    assert refused_files({"scrape_configs": [{"file_sd_configs": [{"files": [path]}]}]}) == [path]


def test_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in json.loads(shipped(GRAFANA))["panels"]:
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells


@pytest.mark.parametrize(
    "query",
    [
        ("sum(rate(ray_raytx_transaction_total[5m]))", ""),
        ("sum(rate(ray_raytx_transactions[5m]))", ""),
        ("max(ray_raytx_open_total)", ""),
        ("max(ray_raytx_open_bucket_total)", ""),
        ('max(ray_raytx_open{transaction="1"})', ""),
        ("sum by (transaction) (rate(ray_raytx_transactions_total[5m]))", ""),
        ("sum by (le) (rate(ray_raytx_decide_ms_count_total[5m]))", ""),
        ("sum by (code) (rate(ray_raytx_transactions_total[5m]))", "{{saga}}"),
        ("sum(rate(raytx_transactions_total[5m]))", ""),
        ("1", ""),
    ],
)
def test_a_wrong_name_or_label_is_caught(query: Query) -> None:
    assert problems(query)


@pytest.mark.parametrize(
    "query",
    [
        (
            (
                "histogram_quantile(0.9, "
                "sum by (le, saga) (rate(ray_raytx_decide_ms_bucket_total[5m])))"
            ),
            "{{saga}}",
        ),
        ('max by (actor) (ray_raytx_epoch{actor=~"shard-.*"})', "{{actor}}"),
    ],
)
def test_a_correct_name_or_label_is_accepted(query: Query) -> None:
    assert problems(query) == []
