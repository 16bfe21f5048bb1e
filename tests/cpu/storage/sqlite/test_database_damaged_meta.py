"""A damaged page is refused if a scan finds a `meta` value in it but a lookup does not."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.database import OwnedDatabase, _check, create_database
from raytx.storage.sqlite.tables import SqliteLogTables
from unit.storage.disk_bench import LOG, TEMPLATE

# The page's other names and values are within this many bytes of a name.
AROUND = 160


def test_every_flipped_byte_in_the_metadata_is_refused_or_harmless() -> None:
    content = TEMPLATE.fork("meta").contents()[str(LOG)]
    # The last occurrence is in the table's rows. The schema on the first page also contains the
    # name.
    place = content.rindex(b"sequence")
    refused = 0
    for offset in range(max(place - AROUND, 0), min(place + AROUND, len(content))):
        for mask in (0x01, 0x20, 0x80):
            disk = TEMPLATE.fork(offset)
            damaged = bytearray(content)
            damaged[offset] ^= mask
            disk.store(str(LOG), bytes(damaged))
            try:
                store = LogStore(
                    SqliteLogTables(LOG, "run", files=disk.files, reserved_bytes=0), "run", 10**12
                )
            except DefiniteError:
                refused += 1
            else:
                store.close()
    assert refused > AROUND // 2


def test_a_database_is_refused_if_a_scan_and_a_lookup_disagree_on_its_metadata(tmp_path) -> None:
    path = tmp_path / "shop.sqlite"
    create_database(path, "", "shop")
    database = OwnedDatabase(path, "shop", "run")

    def execute(sql: str, parameters: tuple[str, ...] = ()) -> object:
        nothing = SimpleNamespace(fetchone=lambda: None)
        return nothing if parameters == ("uuid",) else database.connection.execute(sql, parameters)

    with pytest.raises(DefiniteError, match="its meta value 'uuid' cannot be looked up"):
        _check(SimpleNamespace(execute=execute), path, "shop", database._mark, "")
    database.close()
