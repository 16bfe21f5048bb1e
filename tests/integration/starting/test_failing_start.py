"""If an app fails only in the actors, startup reports the app's error instead of timing out."""

from __future__ import annotations

from pathlib import Path

import pytest

from integration import versions_app
from raytx.deploy.supervisor.deployment import _modules, start_deployment
from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.data_directory import DataDirectory
from samples import sample


@pytest.mark.parametrize(
    ("app", "named"),
    [
        ("raises", r"main thread.*fails_in_actors.py, line \d+, in __init__: signal.signal"),
        ("exits", r"SystemExit: no licence .*fails_in_actors.py, line \d+"),
        # `test_app_import_in_workers.py` has this case on a private head.
        *sample([], long=[("dies", "the process exits while importing the app")]),
    ],
)
@pytest.mark.needs_ray
def test_a_start_error_names_the_line_in_the_app(
    head: None, tmp_path: Path, app: str, named: str
) -> None:
    with pytest.raises(DefiniteError, match=f"{named}.*only in an actor") as caught:
        start_deployment(tmp_path / "data", f"integration.fails_in_actors:{app}")
    assert caught.value.code == ErrorCode.CONFIG
    assert DataDirectory(tmp_path / "data").running() is None


def test_the_fork_server_does_not_import_the_app() -> None:
    assert _modules(versions_app.old, "integration.versions_app:old") == [
        "raytx.deploy.supervisor.deployment",
        "raytx.actors.runtime.service_actor",
    ]
