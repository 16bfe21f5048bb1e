"""A database service with direct steps, which replaces the eastern bank of a `BanksRig`."""

from collections import defaultdict
from datetime import timedelta

from databases.banks import sql
from databases.dialects import OnMysql, on
from raytx import AbortReason, DatabaseService, Refused, RetryPolicy

JOURNAL = "CREATE TABLE journal (id serial PRIMARY KEY, what text)"
ONE_FINISH = RetryPolicy(attempts_max=1, attempt_timeout_ms=60_000)
A_DAY = timedelta(days=1)


class DirectTill(DatabaseService):
    """Each handler adds a line to the journal, and returns what the line's hook returns."""

    name = "east"

    def __init__(self, url):
        self.hooks = defaultdict(lambda: lambda: None)
        self.transaction_isolation = "READ COMMITTED"
        super().__init__(url)

    def note(self, db, what):
        db.cursor().execute("INSERT INTO journal (what) VALUES (%s)", [what])
        return self.hooks[what]()

    def add(self, db, amount):
        cursor = db.cursor()
        cursor.execute("UPDATE accounts SET balance = balance + %s WHERE id = 0", [amount])
        cursor.execute("SELECT balance FROM accounts WHERE id = 0")
        return cursor.fetchone()[0]

    def prepare_take(self, db, amount: int) -> int | Refused:
        left = self.add(db, -amount)
        self.note(db, f"take {amount}")
        return left if left >= 0 else Refused("NO_FUNDS")

    def commit_take(self, db, amount: int, result: int) -> None:
        return self.note(db, f"commit {amount} ({result})")

    def rollback_take(self, db, amount: int, result: int, reason: AbortReason) -> None:
        self.add(db, amount)
        return self.note(db, f"undo {amount} ({result}, {reason.code})")

    def prepare_hold(self, db, amount: int) -> None:
        self.add(db, -amount)
        self.note(db, f"hold {amount}")

    def rollback_hold(self, db, amount: int, result: None) -> None:
        self.add(db, amount)
        self.note(db, f"release {amount}")

    def prepare_fee(self, db, amount: int) -> Refused | None:
        self.note(db, f"fee {amount}")
        return Refused("NO_FUNDS") if self.add(db, -amount) < 0 else None

    rollback_fee = None


class Till(DirectTill):
    commits_last = False
    mysql_row_counts = "found"

    def transact_add(self, db, request: tuple[int, int]) -> int:
        self.note(db, f"add {request[1]}")
        return self.add(db, request[1])


def install_till(rig, kind=Till):
    sql(rig.urls[0], JOURNAL)
    rig.east = kind(rig.urls[0])
    return rig.east


def journal(rig):
    url = rig.urls[0]
    joined = "string_agg(what, '|' ORDER BY id)"
    if isinstance(on(url), OnMysql):
        joined = "GROUP_CONCAT(what ORDER BY id SEPARATOR '|')"
    text = sql(url, f"SELECT {joined} FROM journal")
    return text.split("|") if text else []


def failing(times=10**9):
    """Return a hook that raises during its first few calls."""
    calls = []

    def hook():
        calls.append(None)
        if len(calls) <= times:
            raise RuntimeError("planted")

    return hook
