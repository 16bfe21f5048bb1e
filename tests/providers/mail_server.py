"""A mail server for tests, on 127.0.0.1: it keeps what it takes."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from email import message_from_bytes, policy
from email.message import EmailMessage
from ssl import SSLContext
from typing import Any

from aiosmtpd.smtp import SMTP, AuthResult


class Mailbox:
    """What was delivered, and which addresses are refused.

    Attributes:
        messages: as they were received.
        envelopes: their recipients, options and bytes.
        may_answer: while it is cleared, a message is kept and the reply to its data is withheld.
        goodbye: the reply to QUIT.
        refused: the answer to each address that is not taken.
        logins: (user, password) of every login.
    """

    def __init__(self) -> None:
        self.messages: list[EmailMessage] = []
        self.envelopes: list[Any] = []
        self.received, self.may_answer = asyncio.Event(), asyncio.Event()
        self.may_answer.set()
        self.goodbye = "221 Bye"
        self.refused: dict[str, str] = {}
        self.logins: list[tuple[str, str]] = []

    async def handle_RCPT(  # noqa: N802 - aiosmtpd's name
        self, _server: Any, _session: Any, envelope: Any, address: str, _options: Any
    ) -> str:
        if address in self.refused:
            return self.refused[address]
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802
        self.messages.append(message_from_bytes(envelope.content, policy=policy.default))
        self.envelopes.append(envelope)
        self.received.set()
        await self.may_answer.wait()
        return "250 OK"

    async def handle_QUIT(self, *_: Any) -> str:  # noqa: N802
        return self.goodbye

    def login(
        self, _server: Any, _session: Any, _envelope: Any, _mechanism: str, data: Any
    ) -> AuthResult:
        self.logins.append((data.login.decode(), data.password.decode()))
        return AuthResult(success=True)


@asynccontextmanager
async def receiving(mailbox: Mailbox, *, ssl: SSLContext | None = None, **options: Any) -> Any:
    """Take messages on the running loop; yields the port.

    Args:
        mailbox: gets them.
        ssl: for a connection that is encrypted from the beginning.
        options: of `aiosmtpd.smtp.SMTP`.
    """

    def connect() -> SMTP:
        return SMTP(mailbox, hostname="mail.example.org", authenticator=mailbox.login, **options)

    server = await asyncio.get_running_loop().create_server(connect, "127.0.0.1", 0, ssl=ssl)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
