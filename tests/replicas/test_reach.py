"""A standby is ready only if it reaches what the active replica reaches, and can log in."""

from contextlib import ExitStack, closing
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace
from psycopg.conninfo import make_conninfo

from databases.banks import new_database, transfer
from polling import until
from raytx import App
from raytx.deploy.replicas import election
from raytx.deploy.replicas.election import Ballot
from raytx.deploy.replicas.reach import EXPECTS, Reach
from raytx.rpc.gateway import Gateway
from raytx.storage.engines import place_at
from raytx.storage.postgres.lease import read_lease
from raytx.testing.postgres_server import PostgresServer
from release.envelopes import banks_server
from web_services.web_banks import BAD_GATEWAY, WebBank, WebBanksRig

NOWHERE = "postgresql://finisher@/shop?host=/nonexistent"


@pytest.fixture(scope="module")
def banks(postgres_installed):
    with banks_server() as started:
        yield started


class ActiveSide(ExitStack):
    """A deployment that has committed a transfer, behind a gateway like a replica's."""

    def start(self, server, url):
        self.rig = rig = self.enter_context(WebBanksRig(server, url))
        assert rig.run(transfer, 1).committed
        deployment = rig.client.deployment
        self.reach = Reach(place_at(url), rig.app)
        question = {EXPECTS: lambda name: self.reach.expects(name.decode())}
        gateway = Gateway(ExitStack, deployment.statuses, str, questions=question)
        self.enter_context(closing(gateway))
        self.place = place_at(url)
        self.record = replace(deployment.record, gateway=gateway.address)
        return self

    def standby(self, **changes):
        """Return the `Reach` of a standby whose service `east` has these attributes."""
        east = WebBank("east", self.rig.east.url, self.rig.east.base_url)
        vars(east).update(changes)
        return Reach(self.place, App([east, self.rig.west], []))

    def verdict(self, reach, record=None):
        for _ in range(2):
            reach.look(record or self.record)
        assert reach.is_known
        return reach.missing


@pytest.fixture
def active(banks, postgres_url):
    with ActiveSide() as side:
        yield side.start(banks, postgres_url)


@pytest.mark.parametrize("mistake", ["no server", "no app", "other app", "secret", "old copy"])
def test_a_standby_with_a_wrong_setting_is_not_ready(active, mistake):
    rig = active.rig
    assert active.verdict(active.standby()) == []
    mistakes = {
        "no server": lambda: {"url": NOWHERE},
        "no app": lambda: {"base_url": f"{rig.site.url}/elsewhere"},
        "other app": lambda: {"base_url": rig.sites[1].url},
        "secret": lambda: {"secret": "whsec_" + "b3RoZXJz" * 4},
        "old copy": lambda: {"url": make_conninfo(new_database(rig.server), user="finisher")},
    }
    changes = mistakes[mistake]()
    reach = active.standby(**changes)
    until(partial(active.verdict, reach), ["east"])
    assert reach.problem == "it cannot use east"


def test_one_look_leaves_a_new_standby_undecided(active):
    reach = active.standby(url=NOWHERE)
    reach.look(active.record)
    assert reach.is_known is False
    assert reach.missing == []


def test_an_outage_of_a_web_app_that_both_see_makes_nobody_unfit(active):
    active.rig.site.faults.extend([lambda _: BAD_GATEWAY] * 100)
    assert active.verdict(active.standby()) == []


def test_an_active_replica_with_a_wrong_setting_excuses_no_standby(active):
    active.rig.site.faults.extend([lambda _: BAD_GATEWAY] * 100)
    active.reach.missing = ["east"]
    active.reach.look_again()
    assert active.verdict(active.standby()) == active.reach.missing == ["east"]
    active.rig.site.faults.clear()
    active.reach.look_again()
    assert active.reach.missing == []


def test_a_standby_is_unfit_only_until_the_active_replica_fails_too(active):
    reach = active.standby(url=NOWHERE)
    name = active.rig.urls[0].split("/")[3].partition("?")[0]
    assert active.verdict(reach) == ["east"]
    server = active.rig.server
    server.sql(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    server.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")
    until(partial(active.verdict, reach), [])
    server.sql(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    until(partial(active.verdict, reach), ["east"])


def test_a_silent_active_replica_leaves_a_standby_as_ready_as_it_was(active):
    silent = replace(active.record, gateway=None)
    ready = active.standby()
    assert active.verdict(ready) == []
    active.rig.site.faults.extend([lambda _: BAD_GATEWAY] * 100)
    assert active.verdict(ready, silent) == []
    assert active.verdict(active.standby(), silent) == ["east"]


def test_a_service_that_the_active_replica_lacks_halts_no_rollout(active):
    record = msgspec.structs.replace(active.record, services=["west"])
    assert active.verdict(active.standby(url=NOWHERE), record) == []


@pytest.mark.parametrize("is_known", [True, False])
def test_a_standby_that_misses_a_service_takes_only_a_vacant_lease(
    contender, monkeypatch, is_known
):
    old = contender().lead(is_switching=True)
    standby = contender()
    standby.reach.is_known = is_known
    standby.reach.missing = ["east"] if is_known else []
    assert standby.look() is Ballot.HELD
    assert standby.presence.role == ("unfit" if is_known else "starting")
    monkeypatch.setattr(election, "MISSING_WAITS_S", 3_600)
    old.close()
    if is_known:
        assert standby.look() is Ballot.LOOK_AGAIN
    monkeypatch.setattr(election, "MISSING_WAITS_S", 0)
    assert standby.look() is Ballot.ELECTED


def test_a_standby_with_an_old_password_takes_no_lease(postgres_installed, contender):
    with PostgresServer(fsync="off") as server, ExitStack() as stack:
        server.sql("CREATE ROLE shop LOGIN SUPERUSER PASSWORD 'first'")
        rules = "local all postgres trust\nlocal all all scram-sha-256\n"
        (server.directory / "data/pg_hba.conf").write_text(rules)
        server.sql("SELECT pg_reload_conf()")
        url = server.url.replace("//postgres@", "//shop:first@")
        old = contender(url=url).lead()
        standby = stack.enter_context(contender(url=url))
        standby.look()
        server.sql("ALTER ROLE shop PASSWORD 'second'")
        outage = Reach(standby.place, has_session=lambda: False)
        for reach in (standby.reach, outage):
            reach.look(None)
        assert outage.problem == ""
        old.close()
        assert standby.look() == Ballot.HELD
        assert standby.presence.role == "unfit"
        assert "password authentication failed" in standby.reach.login_problem
        assert read_lease(standby.place.url).holder is None
        server.sql("ALTER ROLE shop PASSWORD 'first'")
        standby.reach.look(None)
        assert standby.look() is Ballot.ELECTED
