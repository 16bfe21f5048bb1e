"""`raytx copy` copies a deployment into PostgreSQL and back, completely or not at all."""

import json
import shutil
import sqlite3
from contextlib import closing
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from app_folders import in_own_folder
from postgres_storage.copy_command import copy
from raytx.actors.shop import app
from raytx.admin.audit.auditor import audit
from raytx.admin.data.backup import back_up
from raytx.app_code.import_path import import_path
from raytx.deploy.code_copy import CodeCopier, read_code
from raytx.deploy.successor import note_copy
from raytx.deploy.supervisor.cluster import supervise_cluster
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.data_directory import DataDirectory
from raytx.storage.engines import place_at
from raytx.storage.place import WEBHOOKS
from raytx.storage.postgres import loading
from raytx.wire.log_messages import AppendRequest, AppendStatus, EpochRecord, TakeRequest
from raytx.wire.messages import Parent
from release.reading import contents, expected, unpack
from release.stored_formats import lost
from unit.actors.shop.shop_in_process import BOOKS, Shop, order
from unit.console import market
from unit.console.site import BEGAN_MS, write_log
from unit.console.started_records import CHILD, LATER_MS, PARENT, flow, parent_records


@pytest.mark.parametrize("name", ["shop_finished", "shop_killed", "bank", "library", "hotel"])
def test_data_of_earlier_releases_survives_a_copy_to_postgres_and_back(
    name, tmp_path, postgres_url
):
    for source, target in [
        (unpack(name, tmp_path), postgres_url),
        (postgres_url, tmp_path / "back"),
    ]:
        code, text = copy(source, target)
        assert code == 0, text
        assert json.loads(text)["before"] == json.loads(text)["after"]
        assert lost(expected(name)["found"], contents(target)) == []


def test_open_transactions_and_keys_still_work_in_each_copy(tmp_path, postgres_url):
    places = [tmp_path / "first", postgres_url, tmp_path / "back"]
    first = set()
    for number, data in enumerate(places):
        if number:
            assert copy(places[number - 1], data, "--app", "raytx.actors.shop:app")[0] == 0
        with closing(Shop(data, incarnation=f"shard-{number}")) as shop:
            first.add(shop.submit("books", "open_books", BOOKS).transaction)
            shop.submit(f"order-{number}", "place_order", order(number), until="shipping")
        report = audit(data, app)
        assert report.ok is True
        assert report.committed == number
        assert report.open == 1
    assert len(first) == 1


def test_a_copy_repeats_no_start_and_no_tick(tmp_path, postgres_url):
    origin = Parent(PARENT, "start")
    source = tmp_path / "first"
    child = flow(CHILD, "child", origin=origin, start_ms=LATER_MS)
    records = [*parent_records("child"), child]
    write_log(DataDirectory(source), records, services=market.app.by_service)
    places = [source, postgres_url, tmp_path / "back"]
    for number, data in enumerate(places):
        if number:
            assert copy(places[number - 1], data, "--app", market.PATH)[0] == 0
        with closing(LogStore(place_at(data).open_log("run"), "run", 10**9)) as log:
            request = TakeRequest(
                schema=1,
                shard=0,
                incarnation=str(number),
                partitions=[7],
                pid=1,
                deployment_run="run",
                schedules={"daily": "0 2 * * * UTC"},
            )
            (epoch,) = log.take(request, BEGAN_MS + number).epochs
            again = EpochRecord(epoch, replace(child, transaction=CHILD[:-1] + "f", key="expired"))
            (reply,) = log.append(
                [
                    AppendRequest(
                        schema=1, shard=0, incarnation=str(number), sequence=1, records=[again]
                    )
                ],
                BEGAN_MS,
            )
            assert reply.results[0].status is AppendStatus.ALREADY_SENT
            assert [state.through_ms for state in log.schedules] == [BEGAN_MS]
            assert log.sleeper_counts == {("checkout", 1): 1}


def test_webhooks_resume_at_their_position_in_a_copy(tmp_path, postgres_url):
    source = place_at(unpack("bank", tmp_path))
    target = place_at(postgres_url)
    note = {"schema": 1, "log": source.manifest().log, "sequence": 7, "waiting": ["a"]}
    source.write_note(WEBHOOKS, note)
    assert copy(source.data, target.data)[0] == 0
    assert target.read_note(WEBHOOKS) == note | {"log": target.manifest().log, "history": 0}


def test_copy_refuses_an_occupied_target_and_a_running_source(tmp_path, postgres_url):
    source = unpack("bank", tmp_path)
    lock = place_at(source).lock()
    assert "E_DATA_DIR_IN_USE" in copy(source, postgres_url)[1]
    lock.release()
    assert "no deployment has ever run" in copy(postgres_url, tmp_path / "new")[1]
    assert "not empty" in copy(source, tmp_path)[1]
    place_at(postgres_url).create_stores([])
    assert "already has a deployment" in copy(source, postgres_url)[1]


def test_damaged_data_is_not_copied(tmp_path, postgres_url):
    source = unpack("bank", tmp_path)
    with closing(sqlite3.connect(source / "log" / "log.sqlite")) as log, log:
        log.execute("UPDATE records SET crc = 1 WHERE sequence = 2")
    assert "record 2 is damaged" in copy(source, postgres_url)[1]
    assert not place_at(postgres_url).exists()


def test_a_copy_that_differs_is_removed(tmp_path, postgres_url, monkeypatch):
    source = unpack("bank", tmp_path)
    whole = loading.chunks_of
    with monkeypatch.context() as broken:
        broken.setattr(
            loading, "chunks_of", lambda *of: (one for one in whole(*of) if one[0].name != "epochs")
        )
        assert "differs from the original" in copy(source, postgres_url)[1]
    assert not place_at(postgres_url).exists()
    assert copy(source, postgres_url)[0] == 0


def test_a_deployment_that_has_moved_does_not_start_on_a_cluster(tmp_path, postgres_url):
    place = place_at(postgres_url)
    place.create_stores(())
    note_copy(place, place_at(tmp_path), 0, is_move=True)
    with pytest.raises(DefiniteError, match="was moved"), patch("os.fork", side_effect=OSError):
        supervise_cluster(place, None, None, None)


def test_a_backup_shows_one_moment_while_orders_run(tmp_path, postgres_url):
    with closing(Shop(postgres_url)) as shop:
        shop.submit("books", "open_books", BOOKS)

        def one_more(*_):
            shop.submit(f"order-{len(shop.outcomes)}", "place_order", order(len(shop.outcomes), 1))

        one_more()
        back_up(place_at(postgres_url), tmp_path / "backup", one_more)
    report = audit(tmp_path / "backup", app)
    assert report.ok is True
    assert report.committed == 1
    assert audit(postgres_url, app).committed == 6


def test_a_copy_includes_the_code_but_not_the_actor_names(tmp_path, monkeypatch, postgres_url):
    app = in_own_folder("release.lending:app", tmp_path, monkeypatch)
    source = place_at(unpack("bank", tmp_path))
    target = place_at(postgres_url)
    with closing(CodeCopier(source.path, app, import_path())) as copier:
        code = copier.wait()
    source.write_record(replace(source.record(), code=code.digest))
    assert copy(source.data, target.data)[0] == 0
    # Remove the directory, as if this were another machine.
    shutil.rmtree(target.path)
    target = place_at(postgres_url)

    def reload(*_):
        target.write_record(replace(target.record(), code="newer"))
        target.store_code("newest", b"")

    back_up(target, tmp_path / "backup", reload)
    assert read_code(tmp_path / "backup", code.digest) == code
    assert place_at(tmp_path / "backup").record().namespace == ""


def test_a_backup_names_the_code_that_was_deployed_at_its_snapshot(
    tmp_path, postgres_url, monkeypatch
):
    assert copy(unpack("bank", tmp_path), postgres_url)[0] == 0
    place = place_at(postgres_url)
    read_all = type(place).read_all

    def after_a_reload(self):
        self.write_record(replace(self.record(), code="newer"))
        return read_all(self)

    monkeypatch.setattr(type(place), "read_all", after_a_reload)
    back_up(place, tmp_path / "backup", lambda *_: None)
    assert place_at(tmp_path / "backup").record().code == "newer"
