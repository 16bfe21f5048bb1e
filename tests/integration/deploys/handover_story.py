"""Reloads on a cluster whose supervisor is killed. To run it, name this file."""

from __future__ import annotations

import signal
import sys
import uuid
from pathlib import Path

from integration.releases import (
    STOPS_AT_IMPORT,
    STOPS_IN_MIGRATION,
    Releases,
    callers,
    finish,
    pids_of,
    release_of,
)
from integration.two_machines import Site
from integration.two_machines import site as site
from polling import until
from raytx import connect
from signals import innermost_pid, send_signal

NAMED_ACTORS = """
import ray
ray.init("auto", log_to_driver=False)
print(len(ray.util.list_named_actors(all_namespaces=True)))
"""


def releases_on(site: Site, folder: Path, data: Path | str) -> Releases:
    folder = folder / "source"
    folder.mkdir()
    found = Releases(folder, data, f"counters_{uuid.uuid4().hex[:8]}")
    found.prefix = [*site.cluster.machines[site.head].command(), "env", f"--chdir={folder}"]
    found.environment = site.cluster.environment | {"RAY_ADDRESS": site.cluster.address}
    found.write(1)
    return found


def test_the_next_supervisor_finishes_or_repeats_a_reload(site: Site, tmp_path: Path) -> None:
    site.plug_in(site.head)
    site.plug_in(site.worker)
    releases = releases_on(site, tmp_path, site.url)
    head = site.cluster.machines[site.head]

    def kill_supervisor() -> None:
        owner = releases.place.running().owner
        # The record has the pid within the head's namespace.
        alike = (one for one in head.processes() if one.started == owner.started)
        (supervisor,) = (one for one in alike if innermost_pid(one.pid) == owner.pid)
        send_signal(supervisor, signal.SIGKILL)
        until(lambda: releases.place.running().owner != owner)

    releases.up("--address", "auto", "--shards", "1", "--working-dir", ".")
    with connect(site.url) as client, callers(client):
        log = pids_of(client)["log"]
        releases.write(2, STOPS_AT_IMPORT)
        with releases.stopped_at("import") as reload:
            kill_supervisor()
            assert release_of(client) == 1
        assert finish(reload)["reloaded"]
        assert release_of(client) == 2

        compatible = STOPS_IN_MIGRATION.replace("[keep]", "[backward_compatible(keep)]")
        releases.write(3, compatible, ("State, Tx\n", "State, Tx, backward_compatible\n"))
        with releases.stopped_at("migration") as reload:
            kill_supervisor()
        assert finish(reload)["reloaded"]
        assert release_of(client) == 3

        releases.raytx("reload", "--previous")
        assert release_of(client) == 2
        assert pids_of(client)["log"] == log
    counted = head.run(sys.executable, "-c", NAMED_ACTORS, environment=releases.environment)
    assert counted.stdout.split()[-1] == "4"
    assert releases.raytx("audit")["ok"]
    releases.raytx("down")


def test_a_data_directory_on_a_joined_cluster_is_reloaded(site: Site, tmp_path: Path) -> None:
    releases = releases_on(site, tmp_path, tmp_path / "data")
    releases.up("--address", "auto", "--shards", "1")
    entries = tmp_path / "entries.jsonl"
    entries.write_text("{}\n")
    releases.write(2)
    assert releases.raytx("reload")["reloaded"]
    (outcome,) = releases.raytx("submit", str(entries), "--flow", "both")["outcomes"]
    assert outcome["value"] == [2, 2, 2]
    releases.raytx("down")
    head = site.cluster.machines[site.head]
    counted = head.run(sys.executable, "-c", NAMED_ACTORS, environment=releases.environment)
    assert counted.stdout.split()[-1] == "0"
