"""A mail server for tests on 127.0.0.1, which keeps every message that it accepts."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from email import message_from_bytes, policy
from email.message import EmailMessage
from ssl import SSLContext
from typing import Any

from aiosmtpd.smtp import SMTP, AuthResult


class Mailbox:
    """The delivered messages, and the addresses to refuse.

    Attributes:
        messages: the messages as they were received.
        envelopes: each message's recipients, options and bytes.
        may_answer: while this event is cleared, the server stores a message but withholds its reply
            to DATA.
        goodbye: the reply to QUIT.
        refused: the reply for each refused address.
        logins: (user, password) of every login.
    """

    def __init__(self) -> None:
        self.messages: list[EmailMessage] = []
        self.envelopes: list[Any] = []
        self.received = asyncio.Event()
        self.may_answer = asyncio.Event()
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
    """Accept messages on the running event loop, and yield the port.

    Args:
        mailbox: receives the messages.
        ssl: the context for implicit TLS.
        options: passed to `aiosmtpd.smtp.SMTP`.
    """

    def connect() -> SMTP:
        return SMTP(mailbox, hostname="mail.example.org", authenticator=mailbox.login, **options)

    server = await asyncio.get_running_loop().create_server(connect, "127.0.0.1", 0, ssl=ssl)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
