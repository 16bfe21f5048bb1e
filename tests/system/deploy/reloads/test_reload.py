"""`raytx reload` when no supervisor is available to reload."""

from __future__ import annotations

from pathlib import Path

import pytest

from raytx.deploy.reloads.reload import reload_code
from raytx.errors import DefiniteError, IndefiniteError
from raytx.storage.data_directory import DataDirectory
from system.deploy.small_deployment import SmallDeployment


def test_reload_fails_without_a_running_deployment(tmp_path: Path) -> None:
    with pytest.raises(IndefiniteError, match="raytx up"):
        reload_code(DataDirectory(tmp_path))


def test_a_deployment_of_an_earlier_release_is_not_disturbed(tmp_path: Path) -> None:
    small = SmallDeployment(tmp_path / "data")
    try:
        with pytest.raises(DefiniteError, match="use `raytx down` and `raytx up`"):
            reload_code(small.directory)
    finally:
        small.stop()
