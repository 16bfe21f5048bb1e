"""Real replicas of this release take over from those of the previous one, under load.

Run it by name, with -s to see each step. It needs the repository's history.
"""

import sys
from pathlib import Path

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from polling import WAIT_S, until
from raytx import __version__
from raytx.cli.main import cli
from raytx.storage.migrations.formats import data_version
from raytx.testing.postgres_server import PostgresServer
from replicas import rollout_shop
from replicas.rollout_batch import RolloutBatch
from replicas.rollout_orders import RolloutShop
from tests.earlier_releases import CURRENT, PREVIOUS, ReleaseSite
from tests.steady_load import repeating
from tests.story_output import say

# Each command, with its exit code on a running and on a stopped deployment of that release.
COMMANDS = {
    "doctor --no-ray": (0, 0),
    "status": (0, 3),
    "top --once": (0, 3),
    "metrics": (0, 3),
    "list": (0, 0),
    "show {sleeper}": (0, 0),
    "holds sales": (0, 0),
    "watch --for 0.1": (0, 0),
    "acts": (0, 0),
    "query sales sold": (0, 3),
    "export {folder}/export": (0, 0),
    "changes": (0, 0),
    "audit": (0, 0),
    "reconcile": (0, 0),
    "submit {order} --flow reserve": (0, 3),
    "start {order} --flow reserve": (0, 3),
    "signal ended verdict true": (2, 3),
    "retry ended": (1, 3),
    "redrive ended --yes": (1, 3),
    "cancel ended": (1, 3),
    "resolve ended add --reason test": (1, 3),
    "forget ended --yes": (0, 3),
    "pause --flow release --reason test": (0, 3),
    "resume --flow release": (0, 3),
    "pin buy --version 1 --reason test": (0, 3),
    "unpin buy": (0, 3),
    "catch-up none --skip": (2, 3),
    "reload --check": (0, 0),
    "reload": (0, 3),
    "settle": (0, 0),
    "settle --accept-loss entries": (0, 0),
    "backup {folder}/backup": (0, 0),
    "copy {data} {copy}": (2, 0),
    "down": (0, 0),
}
# These start a deployment, use none, or serve pages from the same readers until they are stopped.
LEFT_OUT = {"up", "dev", "serve", "load", "chaos", "demo", "new", "test", "console"}


@pytest.fixture
def shop(postgres_installed, request, tmp_path, monkeypatch):
    charges = tmp_path / "charges"
    charges.mkdir()
    with PostgresServer(fsync="off", max_prepared_transactions="64") as server:
        server.sql(rollout_shop.SCHEMA)
        data = (
            str(tmp_path / "data") if getattr(request, "param", "") == "directory" else server.url
        )
        monkeypatch.setenv("CHARGES", str(charges))
        monkeypatch.setenv("RAYTX_ENTRIES_URL", server.url)
        with ReleaseSite(tmp_path, data, Path(rollout_shop.__file__)) as site:
            yield RolloutShop(site, server, charges)
    sys.modules.pop("rollout_shop", None)


def test_replicas_roll_forward_from_the_previous_release(shop):
    (old,) = shop.site.add(PREVIOUS)
    shop.connect()
    sleepers = shop.sleepers()
    batch = RolloutBatch(shop)
    holder = batch.hold_a_turn()
    before = data_version(shop.place)
    shop.site.add(CURRENT)
    assert data_version(shop.place) == before
    with shop.under_load("forward"), repeating(batch.buy, 1):
        batch.start()
        batch.check_that_it_is_open("before the takeover")
        assert old.stop() == 0
        batch.buy()
        batch.check_that_it_is_open("after the takeover")
    assert data_version(shop.place) == (__version__, 33) != before
    shop.wake([holder])
    shop.wake(sleepers)
    shop.check_books(other_entries=batch.finish())
    say(shop.site.raytx(CURRENT, "audit"))


def test_the_previous_release_returns_after_an_unfit_replica_has_freed_the_rows(shop):
    (first,) = shop.site.add(PREVIOUS)
    shop.connect()
    sleepers = shop.sleepers()
    unfit = shop.site.start(CURRENT, "--app", "rollout_shop:unfit_app")
    until(lambda: unfit.role().startswith("unfit"))
    with shop.under_load("an unfit standby frees the rows, and the old release returns"):
        first.process.kill()
        until(lambda: shop.server.sql("SELECT run FROM raytx.deployment").endswith("_fence"))
        until(shop.prepared, 0)
        shop.site.add(PREVIOUS)
    assert unfit.stop() == 0
    shop.wake(sleepers)
    shop.check_books()
    say(shop.site.raytx(CURRENT, "audit"))


@pytest.mark.parametrize("shop", ["directory", "postgres"], indirect=True)
def test_the_previous_release_starts_after_every_command(shop, tmp_path, monkeypatch):
    assert {line.split()[0] for line in COMMANDS} == get_command(cli).commands.keys() - LEFT_OUT
    site = shop.site
    copy = f"{shop.server.url}&schema=copied"
    monkeypatch.setenv("RAYTX_DATA", site.data)
    site.callback(site.raytx, CURRENT, "down")
    site.raytx(PREVIOUS, "up", "--no-dashboard", "--app", site.app_path)
    shop.connect()
    sleepers = shop.sleepers()
    before = data_version(shop.place)
    unexpected = []
    shop.client.submit("release", {"name": "y"}, key="ended").applied().answer(WAIT_S)
    shop.client.close()
    for at, state in enumerate(("running", "stopped")):
        folder = tmp_path / state
        folder.mkdir()
        for line, exit_codes in COMMANDS.items():
            words = line.format(
                sleeper=sleepers[0], order=shop.order_file, folder=folder, data=site.data, copy=copy
            )
            done = CliRunner().invoke(cli, words.split(), catch_exceptions=False)
            if done.exit_code != exit_codes[at] or "Usage:" in done.output:
                unexpected.append(f"{state}: {line}: {done.exit_code}: {done.output[-400:]}")
            assert data_version(shop.place) == before, line
    assert not unexpected, "\n".join(unexpected)
    for other in (copy, str(tmp_path / "running/backup")):
        site.raytx(PREVIOUS, "audit", "--data", other)
    site.raytx(PREVIOUS, "up", "--no-dashboard")
    shop.connect()
    shop.wake(sleepers)
    shop.check_books(other_entries=[("x", "reserved"), ("y", "released")])
    site.raytx(PREVIOUS, "audit")
