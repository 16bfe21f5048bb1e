"""The projects of `raytx new`."""

import json
import tomllib
from importlib import metadata
from importlib.util import find_spec
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from integration.user_programs import run
from raytx.cli.main import cli


def new(folder, *options):
    return CliRunner().invoke(cli, ["new", str(folder), *options])


def settings_of(folder):
    assert new(folder).exit_code == 0
    return tomllib.loads((folder / "pyproject.toml").read_text())


@pytest.mark.parametrize("options", [[], ["--postgres"]])
def test_a_project_passes_its_own_checks(tmp_path, options, postgres_installed):
    folder = tmp_path / "shop"
    assert new(folder, *options).exit_code == 0
    assert "3 passed" in run(folder, "-m", "pytest")[-1]
    command = "test", "--seconds", "1e-9", "--strict", "--json"
    assert '"amounts_checked": true' in "".join(run(folder, "-m", "raytx.cli.main", *command))
    if options:
        run(folder, "-m", "raytx.cli.main", "test", "shop.app:buy", "--only", "contract")
    run(folder, "-m", "mypy")
    if find_spec("ruff"):
        run(folder, "-m", "ruff", "check")


@pytest.mark.parametrize(
    ("origin", "source"),
    [
        ({"url": "file:///a%20b/raytx.whl"}, "file:///a%20b/raytx.whl"),
        ({"url": "ssh://h/r", "vcs_info": {"vcs": "git", "commit_id": "c1"}}, "git+ssh://h/r@c1"),
        ({"url": "file:///all.zip", "subdirectory": "tx"}, "file:///all.zip#subdirectory=tx"),
        (None, None),
    ],
)
def test_a_project_never_depends_on_a_bare_name(tmp_path, monkeypatch, origin, source):
    installed = Mock(read_text=lambda _: origin and json.dumps(origin))
    monkeypatch.setattr(metadata, "distribution", lambda _: installed)
    wanted = [f"raytx[dev] @ {source}"] if source else []
    assert settings_of(tmp_path)["project"]["dependencies"] == wanted


def test_any_folder_gets_a_package_that_hides_no_other(tmp_path):
    names = {"My Shop": "my_shop", "24-7": "app_24_7", "店": "shop"}
    names |= {name: f"{name}_app" for name in ("class", "email", "pydantic", "tests")}
    for folder, package in names.items():
        assert settings_of(tmp_path / folder)["tool"]["raytx"]["app"] == f"{package}.app:app"
        assert (tmp_path / folder / package / "app.py").exists()


@pytest.mark.parametrize("name", ["README.md", "tests"])
def test_nothing_is_written_if_a_file_is_in_the_way(tmp_path, name):
    (tmp_path / name).write_text("mine")
    result = new(tmp_path)
    assert result.exit_code == 2
    assert name in result.output
    assert [file.read_text() for file in tmp_path.iterdir()] == ["mine"]


def test_the_project_of_the_tutorial_passes_its_test(tmp_path, postgres_installed):
    assert new(tmp_path / "shop", "--template", "tutorial").exit_code == 0
    assert "1 passed" in run(tmp_path / "shop", "-m", "pytest")[-1]


def test_a_template_is_refused_together_with_postgres(tmp_path):
    assert new(tmp_path / "shop", "--template", "shop", "--postgres").exit_code == 2
    assert not (tmp_path / "shop").exists()


@pytest.mark.parametrize("template", ["tutorial", "shop", "django"])
def test_a_template_runs_in_one_process_and_names_its_packages(tmp_path, template):
    assert new(tmp_path / "store", "--template", template).exit_code == 0
    settings = tomllib.loads((tmp_path / "store/pyproject.toml").read_text())
    assert settings["tool"]["raytx"]["in_process"] is True
    assert "pytest" in settings["project"]["optional-dependencies"]["test"]
    assert not any(file.is_symlink() for file in tmp_path.rglob("*"))
