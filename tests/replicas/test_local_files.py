"""What a replica keeps on its machine, and what it gives to others."""

from contextlib import closing
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

import pytest

from raytx.deploy.code_copy import CodeCopier, entries_of, fetch_code, pack_code
from raytx.deploy.processes.ray_worker import HEAD_PREFIX
from raytx.deploy.replicas.folder import ReplicaFolder
from raytx.storage.engines import place_at

pytestmark = pytest.mark.gate_on_postgres


def test_only_the_files_of_a_killed_replica_are_removed(tmp_path):
    first = ReplicaFolder(tmp_path)
    second = ReplicaFolder(tmp_path)
    assert first.token_path != second.token_path
    head = tmp_path / f"{HEAD_PREFIX}1"
    head.mkdir()
    second.note_head(head)
    assert first.code_of_others() is None
    assert head.exists() is True
    second.note_code("abc")
    assert first.code_of_others() == {"abc"}
    assert head.exists() is True
    second.lock.release()
    assert (first.code_of_others(), head.exists()) == (set(), False)
    first.lock.release()


def test_stored_code_has_no_hidden_files_but_finds_those_of_its_machine(tmp_path, postgres_url):
    package = tmp_path / "project" / "store"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(Path(__file__).with_name("tallies.py").read_text())
    files = [package / ".env", package.parent / "prices.csv"]
    for path in files:
        path.write_text("first machine")
    with closing(CodeCopier(tmp_path, "store:app", [str(package.parent)])) as copier:
        code = copier.wait()
    place = place_at(postgres_url)
    place.create_stores(())
    place.store_code(code.digest, pack_code(tmp_path, code))
    for path in files:
        path.write_text("second machine")
    (entry,) = entries_of(place.path, fetch_code(place, code.digest))
    assert {Path(entry, name).read_text() for name in ("store/.env", "prices.csv")} == {
        "second machine"
    }
    for _ in ("linked", "missing"):
        with ZipFile(BytesIO(pack_code(place.path, code))) as repacked:
            assert {".env", "__init__.py"} & {Path(one).name for one in repacked.namelist()} == {
                "__init__.py"
            }
        Path(entry, "store/.env").unlink(missing_ok=True)
