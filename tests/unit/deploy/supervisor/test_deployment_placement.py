"""Where actors may run on a joined cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import ray

from raytx.actors.shop import app as shop
from raytx.definitions.settings import Settings
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.processes.ray_head import Head
from raytx.deploy.record import actor_names
from raytx.deploy.supervisor import deployment
from raytx.deploy.supervisor.launcher import Launcher
from raytx.orchestrator.shard.actor import Shard
from raytx.storage.data_directory import DataDirectory

JOINED = Head("10.0.0.7:6379", own=False)


def node(name: str, address: str = "10.0.0.7", *, alive: bool = True) -> dict[str, Any]:
    return {"NodeID": name, "NodeManagerAddress": address, "Alive": alive}


def options_of_shard(settings: Settings, head: Head, *, is_shared: bool) -> dict[str, Any]:
    record = Mock(all_settings=settings.model_dump(), run="1")
    return Launcher(Mock(is_shared=is_shared), record, shop, head, None)._options(Shard)


# This process joined through the node "own". A node gets a new id whenever its raylet dies.
CLUSTERS = {
    "one machine": [node("own")],
    "a worker beside the head": [node("head", "10.0.0.1"), node("own"), node("third", "10.0.0.8")],
    "the raylet has died before": [node("before", alive=False), node("own")],
    "the machine had another address": [node("before", "10.0.0.70", alive=False), node("own")],
    "two raylets on the machine": [node("second"), node("own")],
}


@pytest.mark.parametrize("nodes", CLUSTERS.values(), ids=CLUSTERS)
def test_an_actor_is_pinned_to_a_machine_and_survives_a_raylet_restart(
    nodes: list[dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remote = Mock()
    monkeypatch.setattr("raytx.deploy.supervisor.launcher._remote_class", lambda _: remote)
    monkeypatch.setattr(ray, "nodes", lambda: nodes)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: Mock(get_node_id=lambda: "own"))
    place = DataDirectory(tmp_path)
    path = "raytx.actors.shop:app"
    record = deployment.new_record(
        place, "log", shop, path, Settings(shards=3), supervision=deployment.Supervision()
    )
    launcher = Launcher(place, record, shop, JOINED, definitions_of(shop, path, ""))
    launcher.create_all(lambda _: None)
    created = [call.kwargs for call in remote.options.call_args_list]
    assert {one["name"]: list(one.get("resources", {})) for one in created} == {
        name: ["node:10.0.0.7"] for name in actor_names(record)
    }
    assert not any("scheduling_strategy" in one for one in created)


@pytest.mark.parametrize(
    ("settings", "joined", "resources"),
    [({"shard_resource": "fast"}, JOINED, ["fast"]), ({}, Head("127.0.0.2:1", own=True), [])],
)
def test_an_explicit_resource_takes_precedence(
    settings: dict, joined: Head, resources: list[str]
) -> None:
    placed = options_of_shard(Settings(**settings), joined, is_shared=False)
    assert list(placed.get("resources", {})) == resources


@pytest.mark.parametrize("resource", [None, "fast"])
def test_with_shared_storage_no_actor_is_pinned(resource: str | None) -> None:
    settings = Settings(shard_resource=resource) if resource else Settings()
    placed = options_of_shard(settings, JOINED, is_shared=True)
    assert placed["scheduling_strategy"] == "SPREAD"
    assert list(placed.get("resources", {})) == ([resource] if resource else [])
