"""The three distributions are complete, whether or not their source has kept its symbolic links."""

import shutil
import subprocess
import sys
import zipfile
from email import message_from_bytes
from itertools import product
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from raytx.cli.new import EXAMPLES
from raytx.extras import LEFT_OUT_OF_SLIM
from release.distributions import ROOT, build, checkout
import os
from samples import sample

PACKAGES = {".": "raytx", "web": "raytx_web"}


def files_in(folder: Path, prefix: str) -> list[str]:
    """List the files, also those behind links."""
    return [
        name
        for path in folder.iterdir()
        if path.name != "__pycache__"
        for name in (
            files_in(path, f"{prefix}/{path.name}") if path.is_dir() else [f"{prefix}/{path.name}"]
        )
    ]


@pytest.mark.parametrize(
    ("project", "has_links", "through_sdist"),
    sample(
        [(".", True, False), (".", False, True), ("web", True, True), ("web", False, False)],
        long=[*product(PACKAGES, [True, False], [True, False])],
    ),
)
def test_a_wheel_has_every_file_once(project, has_links, through_sdist, tmp_path):
    source, package = (
        checkout(tmp_path / "source", has_links=has_links) / project,
        PACKAGES[project],
    )
    if through_sdist:
        subprocess.run(["tar", "xf", build(source, "sdist")], cwd=tmp_path, check=True)
        (source,) = tmp_path.glob("raytx*")
    with zipfile.ZipFile(build(source, "wheel")) as wheel:
        found = [
            name
            for name in wheel.namelist()
            if ".dist-info/" not in name and "/templates/examples/" not in name
        ]
    assert sorted(found) == sorted(files_in(ROOT / project / package, package))


def contents_of(path: Path):
    """Return a wheel's files, its entry points and its metadata."""
    with zipfile.ZipFile(path) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist()}
    about = {
        name.partition("/")[2]: files.pop(name) for name in list(files) if ".dist-info/" in name
    }
    return files, about["entry_points.txt"], message_from_bytes(about["METADATA"])


@pytest.mark.parametrize(
    ("has_links", "through_sdist"), sample([(False, True)], long=[(True, False), (False, True)])
)
def test_the_slim_wheel_differs_only_by_four_dependencies(has_links, through_sdist, tmp_path):
    source = checkout(tmp_path / "source", has_links=has_links)
    slim_source = source / "slim"
    if through_sdist:
        subprocess.run(["tar", "xf", build(slim_source, "sdist")], cwd=tmp_path, check=True)
        (slim_source,) = tmp_path.glob("raytx_slim*")
    files, entry_points, full = contents_of(build(source, "wheel"))
    slim_files, slim_entry_points, slim = contents_of(build(slim_source, "wheel"))
    assert (slim_files, slim_entry_points) == (files, entry_points)
    for field in ("Version", "Requires-Python", "Provides-Extra"):
        assert slim.get_all(field) == full.get_all(field)
    needed = set(map(Requirement, full.get_all("Requires-Dist")))
    named_in_errors = {Requirement(one) for some in LEFT_OUT_OF_SLIM.values() for one in some}
    assert len(named_in_errors) == 4
    assert named_in_errors <= needed
    assert set(map(Requirement, slim.get_all("Requires-Dist"))) == needed - named_in_errors


@pytest.mark.parametrize(
    ("project", "has_links"), sample([("slim", True)], long=[(".", False), ("slim", True)])
)
def test_an_installed_wheel_writes_the_same_projects_as_a_clone(project, has_links, tmp_path):
    source = checkout(tmp_path / "source", has_links=has_links) / project
    subprocess.run(["tar", "xf", build(source, "sdist")], cwd=tmp_path, check=True)
    (source,) = tmp_path.glob("raytx*")
    with zipfile.ZipFile(build(source, "wheel")) as wheel:
        wheel.extractall(tmp_path / "installed")
    for name, example in EXAMPLES.items():
        command = [
            sys.executable,
            "-m",
            "raytx.cli.main",
            "new",
            str(tmp_path / name),
            "--template",
            name,
        ]
        subprocess.run(command, cwd=tmp_path / "installed", check=True, capture_output=True)
        written = {
            file.relative_to(tmp_path / name): file.read_text()
            for file in (tmp_path / name).rglob("*")
            if file.is_file()
        }
        assert written.keys() == {*example.files(), Path(".gitignore")}
        assert all(written[file].endswith(text) for file, text in example.files().items())


@pytest.mark.usefixtures("postgres_installed")
def test_the_projects_of_an_installed_wheel_pass_their_tests(tmp_path):
    installed = tmp_path / "installed"
    with zipfile.ZipFile(build(checkout(tmp_path / "source", has_links=True), "wheel")) as wheel:
        wheel.extractall(installed)
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTEST_", "RAYTX_"))
    }

    def python(folder, *words):
        options = {"cwd": folder, "env": environment | {"PYTHONPATH": str(installed)}, "text": True}
        done = subprocess.run([sys.executable, *words], check=False, capture_output=True, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    assert python(tmp_path, "-c", "import raytx; print(raytx.__file__)").startswith(str(installed))
    for name in EXAMPLES:
        python(tmp_path, "-m", "raytx.cli.main", "new", f"project-{name}", "--template", name)
        assert " passed" in python(tmp_path / f"project-{name}", "-m", "pytest")


def test_the_slim_folder_alone_says_what_to_do(tmp_path):
    shutil.copytree(ROOT / "slim", tmp_path / "slim")
    with pytest.raises(subprocess.CalledProcessError) as failed:
        build(tmp_path / "slim", "wheel")
    assert "pip wheel --no-deps ./slim" in failed.value.stderr
    assert "Traceback" not in failed.value.stderr


@pytest.mark.parametrize("project", PACKAGES)
def test_an_editable_installation_restores_the_links(project, tmp_path):
    source, package = checkout(tmp_path, has_links=False) / project, PACKAGES[project]
    build(source, "editable")
    assert sorted(files_in(source / package, "")) == sorted(files_in(ROOT / project / package, ""))


@pytest.mark.parametrize(
    ("has_links", "kind"),
    sample(
        [(True, "wheel"), (False, "editable")],
        long=[*product([True, False], ["wheel", "editable"])],
    ),
)
def test_the_web_folder_alone_says_what_to_do(has_links, kind, tmp_path):
    alone = (checkout(tmp_path / "source", has_links=has_links) / "web").rename(tmp_path / "web")
    with pytest.raises(subprocess.CalledProcessError) as failed:
        build(alone, kind)
    assert "pip wheel --no-deps ./web" in failed.value.stderr
    assert "Traceback" not in failed.value.stderr


def test_both_copies_of_the_build_hook_are_equal():
    assert (ROOT / "hatch_build.py").read_text() == (ROOT / "web/hatch_build.py").read_text()
