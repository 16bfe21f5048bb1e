"""A result that contains ORM objects has the values that its step saw."""

from dataclasses import dataclass, field

import pytest
from sqlalchemy import Column, ForeignKey, Integer, Table, event, select
from sqlalchemy.orm import Session, registry, relationship

from databases.banks import ONCE
from raytx import DatabaseService

pytestmark = pytest.mark.gate_on_postgres


@dataclass
class Entry:
    id: int


@dataclass
class Account:
    id: int
    balance: int
    entries: list[Entry] = field(default_factory=list)


@dataclass
class Statement:
    accounts: dict[str, list[Account]]


MAPPERS = registry()
ACCOUNTS = Table(
    "accounts",
    MAPPERS.metadata,
    Column("id", Integer, primary_key=True),
    Column("balance", Integer),
)
ENTRIES = Table(
    "entries",
    MAPPERS.metadata,
    Column("id", Integer, primary_key=True),
    Column("account", ForeignKey("accounts.id")),
)
MAPPERS.map_imperatively(Entry, ENTRIES)
MAPPERS.map_imperatively(Account, ACCOUNTS, properties={"entries": relationship(Entry)})


class MappedBank(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def __init__(self, url) -> None:
        self.statements = []
        super().__init__(url)

    def transact_add(self, db: Session, commits: bool) -> Statement:
        account = db.get(Account, 0, with_for_update=True)
        account.balance = Account.balance + 5
        db.execute(ENTRIES.insert().values(account=0))
        if commits:
            db.commit()
        return Statement({"ann": [account]})

    def query_entries(self, db: Session, request: None) -> list[Entry]:
        event.listen(db, "do_orm_execute", self.statements.append)
        return list(db.scalars(select(Entry)))


@pytest.mark.parametrize("commits", [False, True])
def test_a_result_may_contain_mapped_objects(rig, commits):
    async def order(tx):
        statement = await tx.step(rig.east.transact_add, commits, prepare_retry=ONCE)
        return [[one.balance, len(one.entries)] for one in statement.accounts["ann"]]

    rig.east = MappedBank(rig.urls[0])
    assert rig.run(order).value == [[105, 1]]
    assert rig.client.query(rig.east.query_entries, None).answer() == [Entry(1)]
    assert len(rig.east.statements) == 1
