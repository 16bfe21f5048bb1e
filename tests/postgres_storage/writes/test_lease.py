"""The deployment's record, lease and code in the database, as seen from several machines."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from polling import WAIT_S
from raytx import connect
from raytx.actors.shop import app
from raytx.definitions.settings import PROTOCOL_VERSION, Settings
from raytx.deploy import code_copy
from raytx.deploy.record import RecordWatch
from raytx.deploy.start_stop import bring_down
from raytx.deploy.supervisor.cluster import refuse_other_options
from raytx.errors import DefiniteError, IndefiniteError
from raytx.loadgen.load_plan import app_for
from raytx.storage.engines import place_at
from raytx.storage.place import DeploymentRecord, stopped
from raytx.storage.postgres import lease as leases
from raytx.storage.postgres.lease import Lease, read_lease
from raytx.storage.postgres.place import PostgresPlace
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.processes import ProcessId, this_process
from raytx.storage.tables import SupersededError
from raytx.wire.address import ActorAddress

pytestmark = pytest.mark.gate_on_postgres

ELSEWHERE = ProcessId("another boot", "pid:[1]", pid=7, started=1)
RECORD = DeploymentRecord(
    schema=1,
    protocol=PROTOCOL_VERSION,
    state="serving",
    namespace="raytx-1",
    run="one",
    app="raytx.actors.shop:app",
    app_path=[],
    settings={"shards": 3},
    owner=ELSEWHERE,
    keeper=True,
    services=[],
    shards=3,
    gateway=ActorAddress("", b"", path="\0raytx-none"),
    host="far",
)


@pytest.fixture
def place(postgres_url: str) -> PostgresPlace:
    made = place_at(postgres_url)
    made.create_stores(())
    return made


@pytest.fixture
def far_place(place: PostgresPlace, tmp_path: Path, monkeypatch) -> PostgresPlace:
    """The same data location, with the local directory of another machine."""
    with monkeypatch.context() as changed:
        changed.setenv("XDG_STATE_HOME", str(tmp_path / "far"))
        return place_at(place.data)


@pytest.fixture
def far_lease(place: PostgresPlace, monkeypatch) -> Iterator[Callable[..., Lease]]:
    """Creates a serving supervisor on another machine, which renews its lease only on writes."""
    monkeypatch.setattr(leases, "RENEW_S", 3_600)
    made = []

    def take(*must_stop: Callable[[], None]) -> Lease:
        with monkeypatch.context() as changed:
            changed.setattr(leases, "this_process", lambda: ELSEWHERE)
            lease = Lease(place.url, *must_stop)
            made.append(lease)
        assert lease.try_take(read_lease(place.url))
        assert lease.write(WAIT_S, record=RECORD, run=RECORD.run)
        return lease

    yield take
    for lease in made:
        lease.release(WAIT_S)


def change(place: PostgresPlace, assignments: str) -> None:
    with borrowed(place.url) as connection:
        connection.script(f"UPDATE deployment SET {assignments}")


def test_app_and_settings_of_a_stopped_deployment_reach_other_machines(place, far_place) -> None:
    far_place.write_record(stopped(RECORD))
    assert (place.record(), place.running()) == (stopped(RECORD), None)
    assert place.settings() == {"shards": 3}


def test_a_start_is_refused_while_another_machine_runs_the_deployment(place, far_lease) -> None:
    far_lease()
    assert place.running() == RECORD
    with pytest.raises(DefiniteError, match=r"already running on .* \(on far\)"):
        place.acquire(lambda: None)
    with pytest.raises(DefiniteError, match="runs on far with a private Ray head"):
        connect(place.data)


@pytest.mark.parametrize("age", ["3 s", "1 hour"])
def test_up_waits_for_the_lease_of_a_dead_machine_and_says_so(place, far_lease, monkeypatch, age):
    def note(text):
        told.append(text)
        change(place, "renewed = now() - interval '1 minute'")
        monkeypatch.setattr(leases, "LEASE_S", 0)

    told = []
    far_lease()
    change(place, f"renewed = now() - interval '{age}'")
    place.acquire(lambda: None, waiting=note)
    assert read_lease(place.url).holder == this_process()
    assert ["on far has fallen silent: waiting" in text for text in told] == [True]
    place.release()


def test_up_stops_waiting_once_the_lease_is_renewed(place, far_lease) -> None:
    lease = far_lease()
    change(place, "renewed = now() - interval '3 s'")
    with pytest.raises(DefiniteError, match="already running"):
        place.acquire(lambda: None, waiting=lambda _: lease.write(WAIT_S))


def test_a_user_without_a_home_is_told_what_to_set(postgres_url, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", "~nobody-of-that-name")
    with pytest.raises(DefiniteError, match=r"no home directory .*: set XDG_STATE_HOME"):
        place_at(postgres_url)


def test_a_deployment_on_a_cluster_runs_without_a_supervisor_until_it_is_stopped(place) -> None:
    place.write_record(replace(RECORD, on_cluster=True))
    log = place.open_log(RECORD.run)
    with pytest.raises(DefiniteError, match="E_DATA_DIR_IN_USE"):
        place.acquire(lambda: None)
    assert bring_down(place)
    assert place.running() is None
    with pytest.raises(SupersededError):
        log.confirm()
    with pytest.raises(DefiniteError, match="has been restarted"):
        place.open_log(RECORD.run)
    place.acquire(lambda: None)
    assert place.lease.request == ""
    place.release()


def test_a_lease_that_expired_during_an_outage_is_not_taken_over_immediately(
    place, far_lease
) -> None:
    far_lease()
    change(place, "renewed = now() - interval '10 minutes'")
    assert not Lease(place.url).try_take(read_lease(place.url))


def test_a_silent_lease_holder_is_replaced_and_stops_writing(place, far_lease, monkeypatch) -> None:
    must_stop = threading.Event()
    old = far_lease(must_stop.set)
    new = Lease(place.url)
    monkeypatch.setattr(leases, "LEASE_S", 0)
    state = read_lease(place.url)
    assert new.try_take(state)
    assert not Lease(place.url).try_take(state)
    assert not old.write(WAIT_S, record=stopped(RECORD), run="two")
    assert must_stop.wait(WAIT_S)
    assert read_lease(place.url)[:2] == (RECORD, this_process())
    new.release(WAIT_S)


def test_renewing_the_lease_restores_a_deployment_record_lost_in_a_failover(
    place, far_lease
) -> None:
    lease = far_lease()
    change(place, "term = 0, record = '', holder = '', run = 'earlier'")
    assert lease.write(WAIT_S)
    assert place.running() == RECORD
    place.open_log(RECORD.run).close()


def test_clients_keep_the_deployment_record_while_the_database_is_unavailable(
    tmp_path: Path,
) -> None:
    away = place_at(f"postgresql:///orders?host={tmp_path}")
    with pytest.raises(IndefiniteError):
        away.running()
    assert RecordWatch(away, RECORD, WAIT_S).running() == RECORD


def test_a_second_supervisor_must_match_the_running_app_and_settings(place) -> None:
    refuse_other_options(place, RECORD, RECORD.app, Settings(shards=3))
    with pytest.raises(DefiniteError, match=r"app, shards: .*raytx down"):
        refuse_other_options(place, RECORD, "other:app", Settings(shards=2))


def test_a_second_supervisor_also_compares_settings_of_later_releases(place) -> None:
    settings = Settings(apply_wait_ms=1_234)
    running = replace(RECORD, settings=settings.model_dump(mode="json"))
    refuse_other_options(place, running, RECORD.app, settings)
    with pytest.raises(DefiniteError, match="apply_wait_ms: "):
        refuse_other_options(place, running, RECORD.app, Settings())


def test_a_working_dir_is_uploaded_without_its_hidden_files(
    place, far_place, tmp_path: Path
) -> None:
    for name in ("shop.py", "data/prices.csv", ".env", ".git/config"):
        path = tmp_path / "source" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(name)
    code = code_copy.copy_code(place.path, app, str(tmp_path / "source"))
    place.store_code(code.digest, code_copy.pack_code(place.path, code))
    assert code_copy.fetch_code(far_place, code.digest) == code
    (entry,) = code_copy.entries_of(far_place.path, code)
    found = {path.read_text() for path in Path(entry).rglob("*") if path.is_file()}
    assert found == {"shop.py", "data/prices.csv"}


def test_a_working_dir_that_is_too_large_is_refused(place, tmp_path: Path) -> None:
    with (tmp_path / "film").open("wb") as file:
        file.truncate(code_copy.BYTES_MAX + 1)
    with pytest.raises(DefiniteError, match=r"--working-dir: .* more than 64 MiB"):
        code_copy.copy_code(place.path, app, str(tmp_path))


def test_a_cloned_database_does_not_connect_to_the_original_deployment(postgres) -> None:
    postgres.sql("CREATE DATABASE live")
    live, clone = (
        place_at(postgres.url.replace("/postgres?", f"/{name}?")) for name in ("live", "clone")
    )
    live.create_stores(())
    live.write_record(replace(RECORD, on_cluster=True))
    postgres.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'live'")
    postgres.sql("CREATE DATABASE clone TEMPLATE live")
    assert place_at(f"{live.data}&port=5432").running().namespace == RECORD.namespace
    assert clone.running() is None
    assert (clone.record().app, clone.record().namespace) == (RECORD.app, "")


def test_a_load_finds_its_saga_in_the_deployed_code(
    place, far_place, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "source").mkdir()
    (tmp_path / "source" / "far_shop.py").write_text(
        "from raytx.actors.shop import app\nbuy = app.flow_named('place_order')\n"
    )
    code = code_copy.copy_code(place.path, app, str(tmp_path / "source"))
    place.store_code(code.digest, code_copy.pack_code(place.path, code))
    place.write_record(replace(RECORD, app="far_shop:app", code=code.digest))
    assert app_for("far_shop:buy", far_place.path, None) == "far_shop:app"


def test_only_a_stop_replaces_the_request_of_a_reload(place: PostgresPlace) -> None:
    sent = [leases.send_request(place.url, one) for one in ("a1", "b2", leases.STOP, "c3")]
    assert sent == [True, False, True, False]
    assert read_lease(place.url).request == leases.STOP
