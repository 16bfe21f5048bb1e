"""`raytx dev` continues with the data in a release's new project, and the projects of 0.12.0 pass their own tests."""

import hashlib
import json
import os
from pathlib import Path

import pytest

from dev_terminal import RUNNING, dev_terminal
from integration.user_programs import run
from polling import until
from release.folders import PINNED
from release.older_projects import renew_code
from release.projects import DATA, KINDS, RAYTX, buy, listed, unpacked
from release.stored_formats import lost
from samples import sample

RELEASES = ["407b5b58", "a4d8fbca", "7271c9d7", "a74f8558", PINNED]
PROJECTS = sample([(RELEASES[0], "postgres"), (PINNED, "state")], long=[(release, kind) for release in RELEASES for kind in KINDS])


@pytest.fixture(params=PROJECTS, ids="-".join)
def project(request, tmp_path, postgres_installed):
    release, kind = request.param
    with unpacked(release, kind, tmp_path) as folder:
        if release != PINNED:
            renew_code(folder / "shop")
        yield folder


def released_server_folder(data: Path) -> Path:
    """Where 0.8.0 keeps the private databases. A release that looked elsewhere would start with empty ones."""
    if os.getuid():
        return data / "postgres"
    digest = hashlib.sha256(b"0" + bytes(data)).hexdigest()
    return Path(f"/var/tmp/raytx-{digest[:12]}/data")


@pytest.mark.parametrize("project", [(PINNED, kind) for kind in KINDS], ids="-".join, indirect=True)
def test_its_own_tests_pass(project):
    assert "3 passed" in run(project, "-m", "pytest")[-1]
    run(project, *RAYTX, "test", "--only", "contract", "--strict")


def test_development_continues_with_its_data(project):
    data = project / DATA
    assert released_server_folder(data).exists() == (project / "schema").exists()
    assert lost(json.loads(project.with_name("found.json").read_text()), listed(project)) == []
    with dev_terminal(project) as dev:
        dev.expect(RUNNING)
        assert [
            dev.http("GET", path).status_code
            for path in ("/transactions", "/docs", "/openapi.json")
        ] == [200] * 3
        # Exactly 93 lamps are left, unless the opening or the schema has run again.
        buy(dev, "rest", "visa", 93, "committed")
        buy(dev, "beyond", "visa", 1, "aborted")
        until(lambda: run(project, *RAYTX, "query", "loyalty", "points", '"ada"'), ["30"])
        assert "audit ok" in run(project, *RAYTX, "audit")
        assert "--fresh" not in dev.text
        assert dev.text.count("warning") == dev.text.count("from data format") == 1
