"""A two-minute test of a cluster's supervisors: `pytest tests/chaos/cluster_story.py`."""

from __future__ import annotations

import json
import time

from integration.two_machines import APP, Site, draw
from integration.two_machines import site as site
from polling import WAIT_S
from raytx import connect
from raytx.deploy.record import POLL_S
from raytx.deploy.start_stop import bring_down
from raytx.storage.engines import place_at


def test_a_client_survives_a_cut_off_node_a_reload_and_a_lost_head(site: Site) -> None:
    head = site.head
    worker = site.worker
    place = place_at(site.url)
    site.plug_in(worker)
    site.write_app(worker, "red")
    up = "up --address auto --app ticket_desk:app --shards 1 --working-dir source"
    assert f"node {head} cannot use the database" in site.raytx(worker, up, 2).stderr
    assert place.running() is None

    site.plug_in(head)
    first = json.loads(site.raytx(worker, up).stdout)
    second = json.loads(site.raytx(head, "up --address auto").stdout)
    assert second["run"] == first["run"]
    assert second["host"] == worker
    assert second["data"] == site.url
    with connect(site.url) as client:
        assert {one["node"] for one in client.deployment.statuses()} == {head, worker}
        cut_off = draw(client, 1)["node"]
        site.cut_off(cut_off)
        assert draw(client, 2)["node"] != cut_off
        assert place.running().run == first["run"]
        site.plug_in(cut_off)

        site.write_app(head, "green")
        site.raytx(head, "reload --working-dir source")
        site.write_app(head, "blue", f"assert os.uname().nodename == {head!r}")
        assert "the old code keeps running" in site.raytx(head, "reload", 2).stderr
        assert draw(client, 3)["colour"] == "green"

        # After this, the green version of the code exists only in the database.
        site.cluster.kill(head)
        site.cluster.boot(head)
        site.plug_in(head)
        run = client.deployment.run
        until_s = time.monotonic() + WAIT_S
        while place.running().run == run and time.monotonic() < until_s:
            time.sleep(POLL_S)
        assert place.running().run != run
        assert draw(client, 4)["colour"] == "green"
    assert bring_down(place)
    assert place.record().state == "stopped"


def test_no_supervisor_starts_code_that_would_change_an_open_transaction(site: Site) -> None:
    head = site.head
    worker = site.worker
    place = place_at(site.url)
    up = "up --address auto --app ticket_desk:app"
    refusal = "step 'draw' was removed or renamed"
    renamed = APP.replace('Step(name="draw",', 'Step(name="pull", operation="draw",')
    waiting = APP.replace("import App,", "import App, NotYet,").replace(
        "-> Ticket:\n", "-> Ticket | NotYet:\n        return NotYet()\n"
    )

    def install(ip: str, source: str) -> None:
        (site.home(ip) / "ticket_desk.py").write_text(source)
        (site.home(ip) / "colour.txt").write_text("red")

    for ip in (head, worker):
        site.plug_in(ip)
        install(ip, waiting)
    site.raytx(worker, up)
    with connect(site.url) as client:
        handle = client.submit("draw", {}, key="k1")
        until_s = time.monotonic() + WAIT_S
        while "preparing" not in site.raytx(worker, "list").stdout:
            assert time.monotonic() < until_s

        install(head, renamed)
        assert refusal in site.raytx(head, up, 2).stderr
        assert refusal in site.raytx(head, "reload", 2).stderr

        install(head, APP)
        install(worker, renamed)
        assert bring_down(place)
        assert refusal in site.raytx(worker, up, 2).stderr
        assert place.running() is None

        install(worker, APP)
        site.raytx(worker, up)
        assert handle.outcome(WAIT_S).results["draw"]["number"] == 1
    assert bring_down(place)
