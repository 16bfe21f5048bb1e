"""A batch of letters, which commit at once, and are sent afterwards."""

from pydantic import BaseModel

from raytx import Abort, App, Call, Flow, Service, Tx


class Letter(BaseModel):
    # "sent", "stuck" or "unwanted".
    fate: str


class Issue(BaseModel):
    fates: list[str]


class Mail(Service):
    name = "mail"
    keys_kept_ms = float("inf")

    async def perform_send(self, call: Call, letter: Letter) -> None:
        raise ConnectionError("the mail server is down")


mail = Mail()


@Flow.define(services=[mail])
async def write(tx: Tx, letter: Letter) -> None:
    if letter.fate == "unwanted":
        raise Abort("UNSUBSCRIBED")
    if letter.fate == "stuck":
        tx.after_commit(mail.perform_send, letter)


@Flow.define(services=[])
async def publish(tx: Tx, issue: Issue) -> None:
    letters = {f"letter/{number}": Letter(fate=fate) for number, fate in enumerate(issue.fates)}
    tx.start_all(write, letters, key="march")


app = App(flows=[write, publish])
