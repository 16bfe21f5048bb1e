"""The tests of `disk_failure.py` that need processes, sockets or real time."""

from __future__ import annotations

import resource
import subprocess
import sys
from pathlib import Path

from raytx.storage.sqlite.database import OwnedDatabase, create_database
from raytx.storage.sqlite.disk import REAL_FILES
from raytx.storage.sqlite.disk_failure import has_failed

SCHEMA = "CREATE TABLE items (name TEXT PRIMARY KEY);"


def count(database: OwnedDatabase) -> int:
    (found,) = database.connection.execute("SELECT count(*) FROM items").fetchone()
    return int(found)


LIMITED = """
import resource, sys
from pathlib import Path
from raytx.storage.sqlite.database import OwnedDatabase

resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[2]), int(sys.argv[2])))
database = OwnedDatabase(Path(sys.argv[1]), "shop", "run", reserved_bytes=1 << 20)
number = 0
while database.has_room(1):
    number += 1
    database.begin()
    database.connection.execute("INSERT INTO items VALUES (?)", (str(number).ljust(9_000, "x"),))
    database.commit()
print(number)
for number in range(20):
    database.begin()
    database.connection.execute(
        "UPDATE items SET name = name || 'y' WHERE name LIKE ?", (f"{number + 1}x%",)
    )
    database.commit()
print("finished")
"""


def test_a_file_size_limit_is_not_treated_as_a_broken_disk(tmp_path: Path) -> None:
    path = tmp_path / "shop.sqlite"
    create_database(path, SCHEMA, "shop")
    ended = subprocess.run(
        [sys.executable, "-c", LIMITED, str(path), str(30 << 20)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.stdout.split()[1:] == ["finished"], ended.stderr
    assert not has_failed(REAL_FILES, path)
    database = OwnedDatabase(path, "shop", "run")
    assert count(database) == int(ended.stdout.split()[0])
    database.close()
    assert resource.getrlimit(resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY
