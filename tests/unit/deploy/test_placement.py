"""Where actors may run on a joined cluster."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raytx.orchestrator.core.settings import Settings
from raytx.orchestrator.deploy import deployment, ray_head
from raytx.orchestrator.deploy.ray_head import Head
from raytx.orchestrator.shard.actor import Shard

JOINED = Head("10.0.0.7:6379", own=False)


@pytest.fixture
def raylet(monkeypatch):
    """Return this machine's n-th raylet: after each death the node id is new."""

    def started(number: int) -> None:
        node = f"{number:056x}"
        monkeypatch.setattr(
            ray_head.ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: node)
        )
        monkeypatch.setattr(
            ray_head.ray,
            "nodes",
            lambda: [
                {"NodeID": "other", "NodeManagerAddress": "10.0.0.8"},
                {"NodeID": node, "NodeManagerAddress": "10.0.0.7"},
            ],
        )

    return started


def test_an_actor_belongs_to_a_machine_and_not_to_one_life_of_its_raylet(raylet) -> None:
    launch = deployment._Launch("shard-0", Shard, None)
    found = []
    for number in (1, 2):
        raylet(number)
        found.append(deployment._placement(launch, Settings(), JOINED))
    assert found[0] == found[1]
    assert list(found[0]["resources"]) == ["node:10.0.0.7"]


@pytest.mark.parametrize(
    ("settings", "joined", "resources"),
    [({"shard_resource": "fast"}, JOINED, ["fast"]), ({}, Head("127.0.0.2:1", own=True), [])],
)
def test_a_resource_that_is_named_goes_before(
    settings: dict, joined: Head, resources: list[str]
) -> None:
    placed = deployment._placement(
        deployment._Launch("shard-0", Shard, None), Settings(**settings), joined
    )
    assert list(placed.get("resources", {})) == resources


@pytest.mark.parametrize("resource", [None, "fast"])
def test_with_a_shared_place_no_actor_is_pinned(resource: str | None) -> None:
    launch = deployment._Launch("shard-0", Shard, None)
    settings = Settings(shard_resource=resource) if resource else Settings()
    placed = deployment._placement(launch, settings, JOINED, is_shared=True)
    assert placed["scheduling_strategy"] == "SPREAD"
    assert list(placed.get("resources", {})) == ([resource] if resource else [])
