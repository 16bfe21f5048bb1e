"""Work that release 0.13.0 has paid keeps its references. The tests need the git history."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from integration.billing import billing, keys  # noqa: F401 - a fixture
from integration.recovery_rig import await_committed, await_parked, recovery  # noqa: F401
from polling import WAIT_S, until
from tests.earlier_releases import source_of

# ruff: noqa: F811 - the tests take the fixtures

pytestmark = pytest.mark.parametrize("billing", ["sqlite"], indirect=True)

RELEASE = "82a44ff52"
# Its arguments are the data, the backup, the provider's books, and a retention period or 0.
LOSE_WORK = """
import subprocess, sys, time
from raytx import Settings, TransactionQuery, connect

data, backup, books, retention_ms = sys.argv[1:]
settings = Settings(retention_ms=int(retention_ms)) if int(retention_ms) else None
app = "integration.recovery_app:app"
with connect(data, app=app, settings=settings, in_process=True) as client:
    if settings:
        client.submit("bill", {"books": books, "name": "old"}, key="old").applied().answer()
        while client.transactions(TransactionQuery()).answer():
            time.sleep(0.1)
    raytx = [sys.executable, "-m", "raytx.cli.main"]
    subprocess.check_call([*raytx, "backup", backup, "--data", data])
    client.submit("deliver", {"books": books, "names": ["ann"]}, key="first").applied().answer()
    client.lookup(key="bill/ann").applied().answer()
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """Return a folder with the source of the release, and the present app."""
    tree = source_of(RELEASE, tmp_path_factory.mktemp("release"))
    app = Path("integration", "recovery_app.py")
    (tree / app).parent.mkdir()
    (tree / app).write_text((Path(__file__).parents[2] / app).read_text())
    return tree


def run_release(release, folder, books, retention_ms=0):
    """Take a backup with the release and then pay an invoice. Return the backup."""
    backup = folder / "backup"
    words = [folder / "lost", backup, books, str(retention_ms)]
    environment = os.environ | {"PYTHONPATH": str(release)}
    command = [sys.executable, "-c", LOSE_WORK, *words]
    subprocess.run(command, cwd=release, env=environment, check=True, timeout=WAIT_S)
    return backup


@pytest.fixture(scope="module")
def lost_run(release, tmp_path_factory):
    """Return a folder with a backup, and with the provider's books at the time of the loss."""
    folder = tmp_path_factory.mktemp("lost_run")
    books = folder / "books"
    books.mkdir()
    run_release(release, folder, books)
    shutil.copytree(books, folder / "books_at_loss")
    return folder


def lose_work(recovery, lost_run):
    # The path of the books is part of each request, so it must stay the same.
    recovery.books = lost_run / "books"
    shutil.rmtree(recovery.books)
    shutil.copytree(lost_run / "books_at_loss", recovery.books)
    recovery.billing.restore(lost_run / "backup")


@pytest.mark.parametrize("is_listed_first", [False, True])
def test_a_lost_child_is_repeated_under_its_reference(recovery, lost_run, is_listed_first):
    lose_work(recovery, lost_run)
    with recovery.start() as client:
        if is_listed_first:
            assert recovery.listed(recovery.reconcile()) == {"ann": "lost"}
        recovery.deliver(client, "first", "ann")
        await_parked(client, "bill/ann")
        recovery.reconcile("--caught-up")
        recovery.reconcile("--caught-up", "--same-requests")
        await_committed(client, "bill/ann")
    assert recovery.paid() == {"ann": 1}


def test_a_child_of_another_parent_is_unclear_until_the_payment_has_an_owner(recovery, lost_run):
    lose_work(recovery, lost_run)
    with recovery.start() as client:
        recovery.reconcile()
        recovery.deliver(client, "second", "bob")
        await_parked(client, "bill/bob")
        assert [one["key"] for one in recovery.reconcile("--caught-up")["questions"]] == [
            "bill/bob"
        ]
        recovery.deliver(client, "first", "ann")
        await_parked(client, "bill/ann", "bill/bob")
        recovery.reconcile("--caught-up")
        recovery.reconcile("--caught-up", "--same-requests")
        await_committed(client, "bill/ann", "bill/bob")
    assert recovery.paid() == {"ann": 1, "bob": 1}


def test_a_submitted_order_is_unclear_while_it_may_be_a_lost_child(recovery, lost_run):
    lose_work(recovery, lost_run)
    with recovery.start() as client:
        recovery.reconcile()
        client.submit("bill", recovery.input(name="ann"), key="bill/ann")
        until(lambda: keys(client, parked=True) or keys(client, state="committed"))
        found = recovery.reconcile("--caught-up")
    assert recovery.paid() == {"ann": 1}
    assert [one["key"] for one in found["questions"]] == ["bill/ann"]


def test_a_submitted_order_continues_once_every_payment_has_an_owner(recovery, lost_run):
    lose_work(recovery, lost_run)
    with recovery.start() as client:
        recovery.reconcile()
        client.submit("bill", recovery.input(name="bob"), key="bob")
        recovery.deliver(client, "first", "ann")
        await_parked(client, "bill/ann", "bob")
        recovery.reconcile("--caught-up")
        assert recovery.reconcile("--caught-up", "--same-requests", "--close")["closed"]
        await_committed(client, "bill/ann", "bob")
        recovery.bill(client, "eve")
    assert recovery.paid() == {"ann": 1, "bob": 1, "eve": 1}


def test_new_orders_run_at_once_if_no_payment_was_lost(recovery, lost_run):
    lose_work(recovery, lost_run)
    (recovery.books / min(recovery.payments())).unlink()
    with recovery.start() as client:
        recovery.reconcile()
        recovery.bill(client, "bob")


def test_a_payment_may_be_older_than_the_backup_if_that_release_has_expired_keys(recovery, release):
    backup = run_release(release, recovery.folder, recovery.books, retention_ms=1_000)
    recovery.billing.restore(backup)
    with recovery.start():
        listed = recovery.listed(recovery.reconcile())
        export = recovery.folder / "export.csv"
        text = recovery.billing.run("reconcile", "--payments", export, "--dry-run").output
    assert listed == {"old": "lost_or_older", "ann": "lost_or_older"}
    assert "lost, or older than the backup" in " ".join(text.split())
