"""Spreads accounts over several copies of a service, and moves them while payments go on.

A hash of the owner's name says which copy should have an account. Each number of copies has a flow
version of its own, so that sleeping flows keep using the old number. A copy that lacks an account
refuses with ELSEWHERE, and names the one to ask next: its forwarding address under `at/OWNER`, or
else the first copy, where every account is opened.
"""

from zlib import crc32

from pydantic import BaseModel

from raytx import App, Client, Flow, Refused, SerializableService, State, StepError, Tx

FIRST = "accounts_0"


class Account(BaseModel):
    owner: str
    amount: int = 0


class Accounts(SerializableService):
    def __init__(self, index: int) -> None:
        self.name = f"accounts_{index}"
        super().__init__()

    def transact_open(self, state: State, account: Account) -> Refused | None:
        if f"at/{account.owner}" in state:
            return Refused("EXISTS")
        self.transact_arrive(state, account)
        return None

    def transact_debit(self, state: State, debit: Account) -> Refused | None:
        if refused := self.absent(state, debit.owner):
            return refused
        state.take(f"balance/{debit.owner}", debit.amount)
        return None

    def transact_leave(self, state: State, owner: str, target: str) -> Account | Refused:
        if refused := self.absent(state, owner):
            return refused
        state[f"at/{owner}"] = target
        return Account(owner=owner, amount=state.pop(f"balance/{owner}"))

    def transact_arrive(self, state: State, account: Account) -> None:
        state[f"at/{account.owner}"] = self.name
        state[f"balance/{account.owner}"] = account.amount

    def query_find(self, state: State, owner: str) -> tuple[str, int | None]:
        return state.get(f"at/{owner}", FIRST), state.get(f"balance/{owner}")

    def absent(self, state: State, owner: str) -> Refused | None:
        copy = state.get(f"at/{owner}")
        if copy is None and self.name == FIRST:
            return Refused("NO_ACCOUNT")
        return None if copy == self.name else Refused("ELSEWHERE", copy or FIRST)


def home(owner: str, count: int) -> str:
    return f"accounts_{crc32(owner.encode()) % count}"  # `hash` differs between processes


async def routed(tx: Tx, copy: str, operation: str, *arguments: object) -> object:
    while True:
        try:
            return await tx.step(f"{copy}.{operation}", *arguments)
        except StepError as error:
            if error.code != "ELSEWHERE" or not error.message.startswith("accounts_"):
                raise
            copy = error.message


def flows(version: int, count: int, copies: list[Accounts]) -> list[Flow]:
    def example(number: int) -> Account:
        return Account(owner=f"owner-{version}-{number}", amount=100)

    @Flow.define(services=copies, name="pay", version=version)
    async def pay(tx: Tx, debit: Account) -> None:
        await routed(tx, home(debit.owner, count), "debit", debit)

    @Flow.define(services=copies, name="move", version=version, example=example)
    async def move(tx: Tx, account: Account) -> None:
        target = home(account.owner, count)
        leaving = await routed(tx, target, "leave", account.owner, target)
        await tx.step(f"{target}.arrive", leaving)

    @Flow.define(services=copies, name="register", version=version, example=example)
    async def register(tx: Tx, account: Account) -> None:
        await tx.step(f"{FIRST}.open", account)
        await move(tx, account)

    return [register, move, pay]


def make_app(*counts: int) -> App:
    copies = [Accounts(index) for index in range(max(counts))]
    versions = (flows(version, count, copies) for version, count in enumerate(counts, 1))
    return App(flows=[flow for version in versions for flow in version])


def balance(client: Client, owner: str, count: int) -> int | None:
    asked = ""
    copy = home(owner, count)
    amount = None
    while copy != asked:
        asked = copy
        copy, amount = client.query(asked, "find", owner).answer()
    return amount


app = make_app(1, 4)  # version 1 used one copy, and version 2 uses four
