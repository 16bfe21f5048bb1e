"""Restores a backup from the middle of a batch of renewals, with live orders and sleepers.

One PostgreSQL database has the shop's tables and raytx's data. `Drill.damage` leaves that database
restored, and the provider's export in a file. `follow` then does what `raytx reconcile` says.
"""

import csv
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import psycopg

from app_folders import in_own_folder
from child_processes import ChildProcess
from databases.renewing_shop import PROVIDER_SCHEMA, SCHEMA, Cards, provider
from forked_commands import run_command
from polling import WAIT_S, until
from raytx import connect
from raytx.testing.postgres_server import PostgresServer, find_programs

APP = "databases.renewing_shop:app"
COMMANDS_MAX = 8
DAY_S = 86_400
DEADLINE_MS = 3_600_000


class Drill(NamedTuple):
    """The environment must have RAYTX_DATA, RAYTX_BOOKS_URL and PROVIDER."""

    folder: Path
    renewals: int
    mode: tuple[str, ...]

    @property
    def export(self):
        return self.folder / "payments.csv"

    @property
    def lost_orders(self):
        """The orders that are submitted and paid in the lost window."""
        return self._names("lost")

    def damage(self):
        self._open_shop()
        with self.running("--app", APP), connect(os.environ["RAYTX_DATA"]) as client:
            self._until_the_backup(client)
            backup = _postgres("pg_dump")
            self._lost_window(client)
        _postgres("psql", "-X1", "-v", "ON_ERROR_STOP=1", script=_EMPTY + backup)
        with provider() as db:
            db.execute("DELETE FROM delayed")
        self._write_export()

    @contextmanager
    def running(self, *options):
        run_command("down")
        command = [sys.executable, "-m", "raytx.cli.main", "up", *self.mode, *options]
        with (
            (self.folder / "up.log").open("ab") as log,
            ChildProcess(command, cwd=self.folder, stdout=log, stderr=log) as process,
        ):
            try:
                until(lambda: process.poll() or run_command("status", "--ready").returncode == 0)
                assert not process.poll(), (self.folder / "up.log").read_text()
                yield
            finally:
                raytx("down")

    def follow(self):
        """Return all commands since the restore, and the orders that are left to enter by hand."""
        typed = [["down"], ["up", *self.mode, "--restored"]]
        words = ["reconcile"]
        listed = []
        while words:
            assert len(typed) < COMMANDS_MAX, typed
            typed.append(words)
            confirmed = ["--yes", "--timeout", str(WAIT_S)] if "--payments" in words else []
            found = json.loads(raytx(*words, *confirmed, "--json"))
            listed = found.get("by_hand", listed)
            words = self._next_command(found["next"])
        return typed, [(one["mismatch"], one["payments"][0]["reference"]) for one in listed]

    def differences(self):
        """Compare the books with the provider, and return the errors and the unentered orders."""
        with provider() as db:
            paid = db.execute(
                "SELECT purchase, cents FROM charges WHERE status = 'Paid'"
            ).fetchall()
        due = [f"renew/{number}" for number in range(self.renewals) if not _is_declined(number)]
        for kind in "early", "late", "upgrade", "short-trial":
            due += self._names(kind)
        errors = book_errors(paid, _shop("SELECT purchase, cents FROM bookings"), due)
        unentered = [name for name in self.lost_orders if f"{name} is not booked" in errors]
        errors = [
            error for error in errors if error.removesuffix(" is not booked") not in unentered
        ]
        if _shop("SELECT renewals FROM reports") != [(self.renewals,)]:
            errors.append("the batch has not made one report of all its renewals")
        return errors, unentered

    def _names(self, kind):
        return [f"{kind}/{number}" for number in range(max(self.renewals // 20, 2))]

    def _renewals(self, first, last):
        numbers = range(int(self.renewals * first), int(self.renewals * last))
        return [f"renew/{number}" for number in numbers]

    def _open_shop(self):
        _shop(SCHEMA)
        for number in range(self.renewals):
            card = "declined" if _is_declined(number) else "visa"
            _shop("INSERT INTO accounts VALUES (%s, %s)", number, card)
        delayed = self._renewals(0.3, 1)
        for kind in "late", "late-sold-out", "upgrade", "short-trial":
            delayed += self._names(kind)
        with provider() as db:
            db.executescript(PROVIDER_SCHEMA)
            db.executemany("INSERT INTO delayed VALUES (?)", zip(delayed))

    def _until_the_backup(self, client):
        # The renewals of these accounts wait for their turns, and have yet to read their cards.
        for account, name in enumerate(self._names("upgrade"), self.renewals // 2):
            _submit(client, "upgrade", name, account=account)
            until(lambda name=name: "charge" in raytx("show", name))
        for name in (*self._names("late"), *self._names("late-sold-out"), *self._names("early")):
            _submit(client, "buy", name)
        for name in self._names("quote"):
            _submit(client, "quote", name).waiting().answer(WAIT_S)
        for name in self._names("long-trial"):
            _submit(client, "trial", name, after_s=30 * DAY_S).waiting().answer(WAIT_S)
        client.submit("nightly", {}, key="nightly")
        _await_charges([*self._renewals(0, 0.3), *self._names("early")])
        for name in self._names("short-trial"):
            _submit(client, "trial", name, after_s=3).waiting().answer(WAIT_S)

    def _lost_window(self, client):
        served = [*self._renewals(0.3, 0.75), *self._names("upgrade"), *self._names("late")[1:]]
        served += self._names("short-trial")[1:]
        refunded = [*self._names("late-sold-out"), *self._names("lost-sold-out")]
        with provider() as db:
            db.executemany("DELETE FROM delayed WHERE purchase = ?", zip([*served, *refunded]))
        for name in (*self.lost_orders, *self._names("lost-sold-out")):
            _submit(client, "buy", name)
        _await_charges([*served, *self.lost_orders])
        for name in refunded:
            assert not client.lookup(key=name).applied().answer(WAIT_S).committed

    def _write_export(self):
        with provider() as db, self.export.open("w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(_HEADER)
            select = "SELECT rowid, created, cents, reference, status, purchase FROM charges"
            for number, created, cents, reference, status, name in db.execute(select):
                amount = f"{cents / 100:.2f}"
                refunded = amount if status == "Refunded" else "0.00"
                writer.writerow(
                    [f"ch_{number}", created, amount, refunded, "eur", reference, status, name]
                )

    def _next_command(self, step):
        """Take the step's last command, and fill in what only the operator knows."""
        commands = re.findall(r"`raytx (reconcile[^`]*)`", step)
        words = shlex.split(commands[-1]) if commands else []
        if "FILE" in words:
            # The step may ask to wait for slow calls first.
            time.sleep(Cards.call_ms_max / 1_000 if step.startswith("wait") else 0)
            self._write_export()
            words[words.index("FILE")] = str(self.export)
            words += ["--column", "reference=Description"]
        assert words or step.startswith("nothing"), step
        return words


_EMPTY = b"DROP SCHEMA raytx CASCADE; DROP SCHEMA public CASCADE; CREATE SCHEMA public;\n"
_HEADER = (
    *("id", "Created date (UTC)", "Amount", "Amount Refunded", "Currency", "Description"),
    *("Status", "purchase (metadata)"),
)


def book_errors(paid, booked, due):
    """`paid` and `booked` have a purchase and an amount in each row. `due` must all be paid."""
    payments = Counter(name for name, _ in paid)
    errors = [f"{name} is paid twice" for name, count in payments.items() if count > 1]
    errors += [f"{name} is never paid" for name in due if name not in payments]
    errors += [f"{name} is not booked" for name, _ in Counter(paid) - Counter(booked)]
    errors += [f"{name} is booked unpaid" for name, _ in Counter(booked) - Counter(paid)]
    return errors


@contextmanager
def damaged_shop(folder, monkeypatch, renewals, *mode):
    with PostgresServer(fsync="off") as server:
        in_own_folder(APP, folder, monkeypatch)
        monkeypatch.setenv("RAYTX_DATA", server.url)
        monkeypatch.setenv("RAYTX_BOOKS_URL", server.url)
        monkeypatch.setenv("PROVIDER", str(folder / "provider.db"))
        drill = Drill(folder, renewals, mode)
        drill.damage()
        yield drill


def recover_and_check(drill):
    """Return the commands that have led to exact books."""
    with drill.running("--restored"):
        typed, listed = drill.follow()
        until(drill.differences, ([], drill.lost_orders))
    with provider() as db:
        references = dict(db.execute("SELECT purchase, reference FROM charges"))
    assert sorted(listed) == sorted(("lost", references[name]) for name in drill.lost_orders)
    return typed


def raytx(*words):
    done = run_command(*words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def _submit(client, flow, name, **more):
    purchase = {"name": name, "cents": 500 + 100 * int(name.partition("/")[2]), **more}
    return client.submit(flow, purchase, key=name, deadline_ms=DEADLINE_MS)


def _await_charges(names):
    def missing():
        with provider() as db:
            return set(names) - {name for (name,) in db.execute("SELECT purchase FROM charges")}

    until(missing, set())


def _is_declined(number):
    return number % 17 == 7


def _shop(statement, *values):
    with psycopg.connect(os.environ["RAYTX_BOOKS_URL"], autocommit=True) as db:
        rows = db.execute(statement, values or None)
        return rows.fetchall() if rows.description else []


def _postgres(program, *words, script=b""):
    command = [find_programs() / program, *words, os.environ["RAYTX_BOOKS_URL"]]
    done = subprocess.run(command, input=script, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout
