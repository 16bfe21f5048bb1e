"""A deployment on two machines; tests/chaos/cluster_story.py is the longer version."""

from __future__ import annotations

import pytest

from integration.two_machines import Site, draw
from integration.two_machines import site as site
from raytx import connect
from raytx.deploy.start_stop import bring_down
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import is_outdated
from raytx.storage.postgres.reader_pool import borrowed

pytestmark = pytest.mark.needs_ray


def test_actors_leave_a_node_that_is_cut_off_from_the_database(site: Site) -> None:
    place = place_at(site.url)
    site.plug_in(site.head)
    site.plug_in(site.worker)
    site.write_app(site.worker, "red")
    site.raytx(site.worker, "up --address auto --app ticket_desk:app --working-dir source")
    run = place.running().run
    site.raytx(site.head, "up --address auto")
    assert "ray_raytx_serving{" in site.raytx(site.head, "metrics --prometheus").stdout
    with connect(site.url) as client:
        cut_off = draw(client, 1)["node"]
        site.cut_off(cut_off)
        assert draw(client, 2)["node"] != cut_off
    assert place.running().run == run
    assert bring_down(place)
    assert place.running() is None


def test_a_start_converts_older_data_but_a_standby_and_a_stop_do_not(site: Site) -> None:
    def make_older() -> None:
        with borrowed(place.url) as connection:
            connection.script("DROP TABLE raytx_lost_orders")
            connection.script("UPDATE deployment SET schema = 14")

    place = place_at(site.url)
    place.create_stores(())
    make_older()
    site.plug_in(site.head)
    site.plug_in(site.worker)
    site.write_app(site.worker, "red")
    up = site.raytx(site.worker, "up --address auto --app ticket_desk:app --working-dir source")
    assert ("this start converts" in up.stderr, is_outdated(place)) == (True, False)
    with connect(site.url) as client:
        draw(client, 1)
    make_older()
    site.raytx(site.head, "up --address auto")
    assert bring_down(place)
    assert is_outdated(place)
