"""Loads the project for the pytest option `raytx_project`."""

import os
from contextlib import suppress
from tempfile import TemporaryDirectory

import pytest

from raytx.app_code.django_setup import SETTINGS_VARIABLE, name_settings
from raytx.errors import DefiniteError
from raytx.project.settings import Project
from raytx.testing.temporary_servers import load_project

PROJECT = pytest.StashKey[Project]()


def load_for_pytest(config: pytest.Config) -> None:
    try:
        project = load_project(config.rootpath)
    except DefiniteError as error:
        raise pytest.UsageError(f"raytx_project: {error.message}") from None
    # A client that a test has not replaced must not find the developer's deployment.
    nowhere = TemporaryDirectory(prefix="raytx-no-deployment-")
    config.add_cleanup(nowhere.cleanup)
    os.environ["RAYTX_DATA"] = nowhere.name
    if project.django_settings:
        name_settings(_settings_of_pytest_django(config) or project.django_settings)
    config.stash[PROJECT] = project


def _settings_of_pytest_django(config: pytest.Config) -> str:
    with suppress(ValueError):
        return str(config.getini(SETTINGS_VARIABLE))
    return ""
