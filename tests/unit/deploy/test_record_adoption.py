"""Which actors a supervisor on a joined cluster may adopt from its predecessor."""

import pytest
from msgspec.structs import replace

from raytx.deploy.record import has_same_actors
from raytx.storage.place import DIRECTORY_SCHEMA, DeploymentRecord
from raytx.storage.processes import ProcessId
from raytx.version import VERSION

PLANNED = DeploymentRecord(
    DIRECTORY_SCHEMA,
    protocol=1,
    state="starting",
    namespace="new",
    run="new",
    app="app",
    app_path=[],
    settings={},
    owner=ProcessId("boot", "namespace", 1, 1),
    keeper=True,
    services=["stock"],
    shards=1,
    release=VERSION,
)


def test_the_actors_of_the_same_release_and_app_are_adopted():
    assert has_same_actors(replace(PLANNED, state="serving", run="old"), PLANNED)


@pytest.mark.parametrize("change", [{"release": ""}, {"release": "99.0.0"}, {"shards": 2}])
def test_other_actors_are_replaced(change):
    assert not has_same_actors(replace(PLANNED, **change), PLANNED)
