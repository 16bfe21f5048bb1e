"""The database reports of status, console, audit, doctor and chaos."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from postgres_storage.owners import Log, Stores
from raytx.actors.shop import app as shop
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import Observed
from raytx.cli.main import cli
from raytx.console.security import Access
from raytx.doctor.database import examine_database, judge
from raytx.loadgen.chaos.fault_plan import DISK_KINDS, USUAL
from raytx.loadgen.chaos.faults import possible_kinds
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.storage.engines import place_at
from raytx.storage.place import DeploymentRecord, Loss
from raytx.storage.postgres.days import DAY_MS
from raytx.storage.postgres.server_facts import read_facts
from raytx.storage.processes import this_process
from raytx.storage.tables import SupersededError
from raytx.testing.postgres_server import PostgresServer, url_of_all
from unit.console.site import ConsoleSite


def raytx(*words):
    return CliRunner().invoke(cli, words)


def overview(place):
    return ConsoleSite(place, Access()).browser().get("/").raise_for_status().text


def problems(findings):
    return {one.check: one.health for one in findings if one.health != "ok"}


def test_a_standby_is_checked_and_audited_and_its_loss_is_reported(postgres_installed):
    with PostgresServer(fsync="off") as primary, PostgresServer(empty=True) as standby:
        url = url_of_all(primary, standby)
        with Stores(url) as stores:
            stores.place.create_stores(shop.by_service)
            record = (1, 1, "stopped", "n", "run", "raytx.actors.shop:app", [], {}, this_process())
            stores.place.write_record(
                DeploymentRecord(*record, keeper=False, services=[], shards=1)
            )
            log = stores.open(Log)
            standby.follow(primary, synchronous=False)
            assert "1 asynchronous" in raytx("doctor", "--data", url, "--no-ray", "--json").stdout
            on_standby = f"{url}&target_session_attrs=standby"
            assert "this server is a standby" in str(examine_database(on_standby))
            assert "audit ok" in raytx("audit", "--data", on_standby).stdout
            primary.hold_replication()
            log.write()
            primary.stop()
            assert problems(examine_database(url)) == {"database": "bad"}
            assert "the database is unavailable" in overview(stores.place)
            standby.promote()
            with pytest.raises(SupersededError):
                log.tables.confirm()
        assert "lost 1 decisions" in " ".join(raytx("audit", "--data", url).stdout.split())
        (loss,) = json.loads(raytx("audit", "--data", url, "--json").stdout)["losses"]
        assert loss["decisions"] == 1
        assert "lost 1 decisions" in overview(stores.place)


@pytest.mark.parametrize(
    ("loss", "days", "severity", "text"),
    [
        (
            Loss(at_ms=9, kept_ms=1, turns=5, decisions=3, is_counted=True),
            0,
            "bad",
            "lost 3 decisions in 5",
        ),
        (
            Loss(at_ms=9, kept_ms=1, turns=5, decisions=3, is_counted=True),
            400,
            "warn",
            "lost 3 decisions in 5",
        ),
        (Loss(at_ms=9, kept_ms=1, turns=5, decisions=0, is_counted=False), 0, "bad", "at least 5"),
        (
            Loss(at_ms=9, kept_ms=1, turns=0, decisions=0, is_counted=False),
            0,
            "warn",
            "may have lost",
        ),
    ],
)
def test_lost_commits_are_reported_until_the_loss_is_closed(loss, days, severity, text):
    (advice,) = advise(Observed(actors=[], losses=[loss], now_ms=days * DAY_MS + 9))
    assert advice.severity == severity
    assert text in advice.what
    assert "reconcile --close" in advice.do
    assert advise(Observed(actors=[], losses=[loss], closed_losses=[9], now_ms=9)) == []


def test_the_doctor_needs_no_privileges(postgres, postgres_url):
    postgres.sql("CREATE ROLE visitor LOGIN CONNECTION LIMIT 5")
    found = problems(examine_database(postgres_url.replace("postgres@", "visitor@")))
    assert found == {
        "rights": "bad",
        "standby": "warn",
        "database fsync": "warn",
        "connections": "warn",
    }


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, {}),
        ({"version": 13}, {"postgresql": "bad"}),
        ({"foreign_tables": 1}, {"rights": "bad"}),
        ({"synchronous": 0}, {"standby": "bad"}),
        ({"synchronous": 0, "may_monitor": False}, {"standby lag": "warn"}),
        ({"lag_s": 2.0}, {"standby lag": "warn"}),
        ({"synchronous_commit": "local"}, {"synchronous_commit": "warn"}),
        ({"full_page_writes": False}, {"database fsync": "warn"}),
        ({"oldest_snapshot": [50_000, "process 1"]}, {"oldest snapshot": "warn"}),
        ({"most_dead": [200_000, 10, "turns"]}, {"dead rows": "warn"}),
        ({"autovacuum": False}, {"dead rows": "warn"}),
    ],
)
def test_each_check_finds_its_problem(postgres_url, facts, expected):
    good = {"fsync": True, "standby_names": "*", "standbys": 1, "synchronous": 1}
    assert problems(judge(read_facts(place_at(postgres_url).url) | good | facts)) == expected


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("chaos --faults kill,slow-disk", "slow-disk need database files"),
        ("chaos --disk-mb 512", "full-disk need database files"),
        ("load --chaos faults=strace", "'strace' is not available here"),
        ("chaos --failovers 1", "starts its own servers"),
        ("chaos --lag-ms 5", "needs --failovers"),
    ],
)
def test_chaos_refuses_faults_that_it_cannot_inject_into_a_database(postgres_url, words, text):
    ended = raytx(*words.split(), "--data", postgres_url)
    assert ended.exit_code == 2
    assert text in " ".join(ended.output.split())
    assert not place_at(postgres_url).exists()


def test_chaos_omits_file_faults_on_postgres(postgres_url):
    options = ChaosOptions(app="", data=place_at(postgres_url).path)
    assert possible_kinds(options) == USUAL - DISK_KINDS
