"""Checks a Ray cluster's nodes, and how the cluster reacts to losing a node."""

import os
from collections.abc import Iterator, Mapping
from typing import Any

import ray
from ray.exceptions import RayError

from raytx.definitions.settings import make_settings
from raytx.deploy.processes.ray_head import exposure_warnings, join, leave
from raytx.deploy.supervisor.launcher import (
    describe_problems,
    node_problems,
    nodes_with,
    run_on_nodes,
)
from raytx.doctor import Diagnosis, Health
from raytx.errors import RaytxError
from raytx.storage.place import Place

# The recommended settings for the head, which are set as environment variables prefixed with RAY_.
HEALTH_CHECKS = {
    "health_check_period_ms": 1_000,
    "health_check_timeout_ms": 2_000,
    "health_check_failure_threshold": 3,
}
# The recommended interval at which every node checks that it is still registered with the head.
SELF_CHECK = "raylet_liveness_self_check_interval_ms"
SELF_CHECK_MS = 2_000
RAY_DEFAULTS = {
    SELF_CHECK: 60_000,
    "health_check_period_ms": 3_000,
    "health_check_timeout_ms": 10_000,
    "health_check_failure_threshold": 5,
    "gcs_storage": "memory",
}
NOTICE_S_WARN = 20.0
ANSWER_S_MAX = 60.0
_HEAD = "node:__internal_head__"


def examine_cluster(place: Place, address: str) -> Iterator[Diagnosis]:
    try:
        head = join(address, None)
    except RaytxError as error:
        yield Diagnosis(
            "cluster", Health.BAD, error.message, "run this on a node, or give --no-ray"
        )
        return
    try:
        exposed = "".join(exposure_warnings(head.address))
        yield Diagnosis("cluster", Health.WARN if exposed else Health.OK, head.address, exposed)
        for found in run_on_nodes(_ray_settings, nodes_with(_HEAD), ANSWER_S_MAX).values():
            if isinstance(found, RayError):
                yield Diagnosis(
                    "head", Health.WARN, "its settings are unknown", "install raytx there"
                )
            else:
                yield from (health_checks(found), fault_tolerance(found), self_check(found))
        if place.is_shared:
            yield _nodes(place)
    finally:
        leave()


def health_checks(settings: Mapping[str, Any]) -> Diagnosis:
    """Check how long Ray takes to declare a silent node dead, since orders wait that long."""
    period_ms, timeout_ms, failures = (int(settings[name]) for name in HEALTH_CHECKS)
    longest_s = failures * (period_ms + timeout_ms) / 1_000
    found = f"Ray notices a lost node after {failures * period_ms / 1_000:g} to {longest_s:g} s"
    if longest_s <= NOTICE_S_WARN:
        return Diagnosis("health checks", Health.OK, found)
    variables = " ".join(f"RAY_{name}={value}" for name, value in HEALTH_CHECKS.items())
    return Diagnosis("health checks", Health.WARN, found, f"start the head with {variables}")


def fault_tolerance(settings: Mapping[str, Any]) -> Diagnosis:
    """Check whether the other nodes keep working while the head is down.

    Even if they do, no actor can restart until the head is back at the same address.
    """
    if settings["gcs_storage"] != "memory":
        return Diagnosis("GCS fault tolerance", Health.OK, str(settings["gcs_storage"]))
    return Diagnosis(
        "GCS fault tolerance",
        Health.WARN,
        "none: if the head is lost, all actors exit, and orders wait until the cluster is back",
        "no data is lost; to avoid the wait, configure Redis for the head (RAY_REDIS_ADDRESS)",
    )


def self_check(settings: Mapping[str, Any]) -> Diagnosis:
    """Check how long nodes take to notice that the head was replaced.

    The check assumes that all nodes use the same setting as the head.
    """
    longest_s = int(settings[SELF_CHECK]) / 1_000
    found = f"a node notices a new head within {longest_s:g} s"
    if longest_s <= NOTICE_S_WARN or settings["gcs_storage"] != "memory":
        return Diagnosis("self check", Health.OK, found)
    do = f"start every node with RAY_{SELF_CHECK}={SELF_CHECK_MS}"
    return Diagnosis("self check", Health.WARN, found, do)


def _nodes(place: Place) -> Diagnosis:
    try:
        settings = make_settings(**place.settings())
    except RaytxError as error:
        return Diagnosis("nodes", Health.BAD, "not checked without the database", error.message)
    stores = nodes_with(settings.store_resource)
    shards = nodes_with(settings.shard_resource)
    found = f"{len(stores)} for log and services, {len(shards)} for shards"
    nodes = nodes_with(settings.store_resource, settings.shard_resource)
    problems = node_problems(
        place.data, app_path="", nodes=nodes, store_nodes=stores, timeout_s=ANSWER_S_MAX
    )
    if text := describe_problems(problems):
        return Diagnosis("nodes", Health.BAD, found, text)
    if (fewest := min(len(stores), len(shards))) > 1:
        return Diagnosis("nodes", Health.OK, f"{found}; they reach the database")
    health = Health.WARN if fewest else Health.BAD
    return Diagnosis(
        "nodes",
        health,
        found,
        "add a node: if a node is lost, its actors need another node to restart on",
    )


def _ray_settings() -> dict[str, Any]:
    """Read Ray's settings. This runs on the head, in the environment of its `ray start`."""
    found = {name: os.environ.get(f"RAY_{name}", value) for name, value in RAY_DEFAULTS.items()}
    if os.environ.get("RAY_REDIS_ADDRESS"):
        found["gcs_storage"] = "redis"
    given = ray._private.state.state.get_system_config()  # noqa: SLF001 - what --system-config has set
    return {name: given.get(name, value) for name, value in found.items()}
