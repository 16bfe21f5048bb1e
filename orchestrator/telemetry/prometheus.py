"""Reads and writes Prometheus's text format, using the names under which Ray exports metrics."""

import json
import os
import re
import urllib.request
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path
from typing import Any

from raytx.orchestrator.telemetry.export import samples
from raytx.orchestrator.telemetry.metric_names import (
    ACTOR,
    DEPLOYMENT,
    PREFIX,
    RAY_PREFIX,
    deployment_label,
    described,
)

# This file in the data directory lists the agents while a deployment runs on its own Ray head.
TARGETS = "prometheus.json"
OWN = RAY_PREFIX + PREFIX
_AGENTS_AT_ONCE = 64
# Ignore HTTP_PROXY, because the proxy may be unable to reach the agents.
_WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_COMMENT = re.compile(r"^# (HELP|TYPE) ")
_NAME = re.compile(r"\w+")
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


def scrape(agents: Iterable[str], headers: Mapping[str, str], timeout_s: float) -> str:
    """Fetch raytx's metrics from all agents (host:port), noting each failed agent in a comment.

    `headers` carry Ray's authentication token, which agents require since Ray 2.61.
    """
    with ThreadPoolExecutor(_AGENTS_AT_ONCE) as pool:
        return "".join(pool.map(lambda agent: _scrape_agent(agent, headers, timeout_s), agents))


def of_deployment(scraped: str, namespace: str) -> str:
    label = f'{DEPLOYMENT}="{deployment_label(namespace)}"'
    silent: list[str] = []
    families: dict[str, dict[str, None]] = {}
    for line in scraped.splitlines(keepends=True):
        name = _NAME.match(_COMMENT.sub("", line))
        if name is None:
            silent.append(line)
        elif line.startswith("#") or label in line:
            # Every agent repeats the comment lines, but Prometheus's format allows each comment
            # only once.
            families.setdefault(name[0], {})[line] = None
    return "".join([*silent, *filter(has_samples, map("".join, families.values()))])


def has_samples(text: str) -> bool:
    return any(line.startswith(OWN) for line in text.splitlines())


def own_lines(text: str) -> str:
    return "".join(
        f"{line}\n" for line in text.splitlines() if _COMMENT.sub("", line).startswith(OWN)
    )


def to_text(statuses: Iterable[Mapping[str, Any]], namespace: str) -> str:
    deployment = {DEPLOYMENT: deployment_label(namespace)}
    families: dict[str, list[str]] = {}
    for status in statuses:
        metrics = (status.get("figures") or {}).get("metrics", {})
        for name, labels, value, rises in samples(metrics):
            exported = f"{RAY_PREFIX}{name}_total" if rises else RAY_PREFIX + name
            if exported not in families:
                about, _ = described(name.removeprefix(PREFIX))
                kind = "counter" if rises else "gauge"
                families[exported] = [f"# HELP {exported} {about}", f"# TYPE {exported} {kind}"]
            pairs = _labels({**labels, ACTOR: status["name"], **deployment})
            families[exported].append(f"{exported}{{{pairs}}} {value:.10g}")
    return "".join(f"{line}\n" for lines in families.values() for line in lines)


def write_targets(path: Path, agents: Iterable[str]) -> None:
    """Atomically write the list of agents for Prometheus's `file_sd_configs`."""
    draft = path.with_suffix(".new")
    draft.unlink(missing_ok=True)
    with os.fdopen(
        os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w"
    ) as file:
        json.dump([{"targets": list(agents)}], file)
    draft.replace(path)


def agents_of(nodes: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return host:port of the metrics agent on each live node of `ray.nodes()`."""
    return [
        f"{node['NodeManagerAddress']}:{node['MetricsExportPort']}"
        for node in nodes
        if node["Alive"] and node.get("MetricsExportPort")
    ]


def _scrape_agent(agent: str, headers: Mapping[str, str], timeout_s: float) -> str:
    request = urllib.request.Request(f"http://{agent}/metrics", headers=dict(headers))
    try:
        with _WITHOUT_PROXY.open(request, timeout=timeout_s) as response:
            return own_lines(response.read().decode())
    except (OSError, HTTPException) as error:
        return f"# no answer from {agent}: {' '.join(str(error).split())}\n"


def _labels(labels: Mapping[str, str]) -> str:
    return ",".join(f'{name}="{text.translate(_ESCAPES)}"' for name, text in labels.items())
