"""The page of services lists workers under their service."""

from raytx.console.security import Access
from raytx.deploy.record import unreachable
from raytx.storage.data_directory import DataDirectory
from raytx.wire.statuses import read_status
from unit.console.site import HOSTILE, ConsoleSite, status_of, usual_records, write_log


def test_workers_follow_their_service(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, usual_records())
    site = ConsoleSite(directory, Access())
    site.link.attach(
        status_of("service-inventory"),
        status_of("service-inventory-worker-0", detail=HOSTILE),
        read_status(unreachable("service-inventory-worker-1", "")),
    )
    page = site.browser().get("/services").text
    rows = page.partition("?service=inventory")[2].partition("?service=")[0]
    assert "unreachable" in rows.partition("inventory, worker 1")[2]
    assert page.count(", worker ") == 2
    assert HOSTILE not in page
