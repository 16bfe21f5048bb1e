"""The notification service of a shop that sends e-mail, over SMTP.

If a mail server is configured, order confirmations are sent by e-mail. All other messages go to the
outbox, as in `raytx.actors.shop.notification`.
"""

import asyncio
import os
import re
import smtplib
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from email import policy
from email.charset import Charset
from email.message import EmailMessage
from email.utils import format_datetime, localtime
from itertools import repeat
from typing import Self
from urllib.parse import SplitResult, parse_qs, quote, unquote, urlsplit

import idna
from pydantic import SecretStr

from raytx.actors.models import Identifier, RefusalCode
from raytx.actors.runtime.providers.not_sent import NotSent
from raytx.actors.service import Refused, State
from raytx.actors.shop.notification import SMS, Notification, SendRequest, Sent, confirmation
from raytx.errors import config_error

URL_VARIABLE = "RAYTX_SMTP_URL"
SENDER_VARIABLE = "RAYTX_SMTP_FROM"
# The timeout for each reply from the server. RFC 5321, 4.5.3.2.6, requires a client to wait this
# long after sending a message's data. A client that gave up earlier might resend a message that the
# server has accepted.
ANSWER_S_MAX = 600
# The reply to QUIT does not affect the outcome, so wait only briefly.
QUIT_S_MAX = 2
CONNECTIONS_MAX = 16
# The default port of each URL scheme.
_PORTS = {"smtp": 587, "smtps": 465}
# SMTP statuses of this value or higher are permanent failures.
_PERMANENT = 500
# An atom as defined in RFC 5321, 4.1.2, extended with the non-ASCII characters of RFC 6531.
_ATOM = r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~\-\x80-\U0010ffff]+"
_LOCAL_PART = re.compile(rf'{_ATOM}(\.{_ATOM})*|"([^"\\]|\\.)+"')
_DOMAIN = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*|\[[A-Za-z0-9.:]+\]")
# Mail clients decode any text that starts with this prefix (RFC 2047).
_ENCODED_WORD = "=?"
# A line may have at most 998 characters. Longer subjects are therefore encoded, because encoding
# also folds them into several lines.
_PLAIN_SUBJECT_CHARS_MAX = 900


class EmailRequest(SendRequest):
    """Confirm an order; the message id is the same at every attempt."""

    message_id: Identifier


class Delivered(Sent):
    """The channels written to the outbox, and whether the confirmation went out by e-mail."""

    emailed: bool


class MailServer:
    """Sends e-mail through one SMTP server.

    Args:
        url: `smtp://USER:PASSWORD@HOST:PORT` uses STARTTLS, and `smtps://` uses TLS from the start.
            `?starttls=no` turns encryption off. An empty URL means that there is no server.
        sender: the address in `From`.
    """

    def __init__(self, url: SecretStr, sender: str) -> None:
        self._url = url
        self._sender = sender

    @classmethod
    def from_environment(cls) -> Self:
        """Create the server from the environment variables, which may be unset."""
        url = SecretStr(os.environ.get(URL_VARIABLE, ""))
        return cls(url, os.environ.get(SENDER_VARIABLE, ""))

    def __bool__(self) -> bool:
        return bool(self._url.get_secret_value())

    def check_settings(self) -> None:
        """Reject settings that would make it impossible to send a message.

        Raises:
            DefiniteError: E_CONFIG, naming the environment variable.
        """
        try:
            parts = self._parts()
            is_valid = parts.scheme in _PORTS and parts.hostname and parts.port != 0
        except ValueError:
            is_valid = False
        if not is_valid:
            raise config_error(
                f"{URL_VARIABLE} must be smtp://USER:PASSWORD@HOST:PORT or smtps://..."
            )
        if not unquote(parts.netloc.rpartition("@")[0]).isascii():
            raise config_error(f"the user and password in {URL_VARIABLE} must be ASCII")
        if not _mailbox(self._sender):
            raise config_error(
                f"set {SENDER_VARIABLE} to the address that messages come from, such as "
                "orders@example.org"
            )

    def send(self, address: str, subject: str, text: str, message_id: str) -> Refused | None:
        """Send a message.

        Returns:
            None if the server has accepted the message, or the reason for a permanent rejection.

        Raises:
            NotSent: the server cannot be reached.
            OSError: the server does not answer.
            smtplib.SMTPException: the server reports a temporary failure, or rejects the login or
            the sender.
        """
        sender = _mailbox(self._sender)
        recipient = _mailbox(address)
        if not recipient:
            return _refused("it is not a valid e-mail address")
        message = _message(sender, recipient, subject, text, message_id)
        options = [] if message.isascii() else ["SMTPUTF8", "BODY=8BITMIME"]
        with self._session(sender.rpartition("@")[2]) as server:
            if options and not server.has_extn("SMTPUTF8"):
                return _refused("the server lacks SMTPUTF8, which a non-ASCII address needs")
            try:
                server.sendmail(sender, [recipient], message, options)
            except smtplib.SMTPRecipientsRefused as error:
                ((code, answer),) = error.recipients.values()
                if code < _PERMANENT:
                    raise
                return _refused(f"{code} {_text(answer)}")
            except smtplib.SMTPDataError as error:
                if error.smtp_code < _PERMANENT:
                    raise
                return _refused(f"{error.smtp_code} {_text(error.smtp_error)}")
        return None

    @contextmanager
    def _session(self, domain: str) -> Iterator[smtplib.SMTP]:
        parts = self._parts()
        context = ssl.create_default_context()
        with closing(_connect(parts, domain, context)) as server:
            if parts.scheme == "smtp" and parse_qs(parts.query).get("starttls") != ["no"]:
                server.starttls(context=context)
            server.ehlo_or_helo_if_needed()
            if parts.username:
                server.login(unquote(parts.username), unquote(parts.password or ""))
            yield server
            # The reply to DATA has already determined the outcome, so ignore errors from QUIT.
            with suppress(OSError):
                if server.sock is not None:
                    server.sock.settimeout(QUIT_S_MAX)
                    server.quit()

    def _parts(self) -> SplitResult:
        return urlsplit(self._url.get_secret_value())


class EmailNotification(Notification):
    """Sends order confirmations by e-mail, and stores unsent messages in an outbox.

    Args:
        server: the mail server. If it has no URL, nothing is sent.
    """

    def __init__(self, server: MailServer) -> None:
        self.server = server
        self._sends = _Sends()
        super().__init__()

    def check_settings(self) -> None:
        """Refuse to start with a mail server that cannot be used."""
        if self.server:
            self.server.check_settings()

    async def ask_send(self, request: EmailRequest) -> str | Refused:
        """Send the confirmation, and return its Message-ID, or "" if it was not sent.

        If an earlier attempt is still sending the message, a retry waits for that attempt's result.
        Otherwise the retry sends the message again, with the same Message-ID.
        """
        if not self.server:
            return ""
        refused = await self._sends.run(
            self.server,
            request.email,
            f"Order {request.order_id} is confirmed",
            f"{confirmation(request)}\n",
            request.message_id,
        )
        return refused or request.message_id

    # Unlike the base class's method, this override also receives the answer of `ask_send`.
    def perform_send(  # type: ignore[override]
        self, state: State, request: EmailRequest, answer: str | Refused
    ) -> Delivered | Refused:
        """Store the unsent messages in the outbox."""
        if isinstance(answer, Refused):
            return answer
        if not answer:
            return Delivered(channels=super().perform_send(state, request).channels, emailed=False)
        key = f"outbox/{request.order_id}/{SMS}"
        channels = []
        if request.phone and state.get(key) is None:
            state[key] = [request.phone, confirmation(request)]
            channels.append(SMS)
        return Delivered(channels=channels, emailed=True)


class _Sends:
    """Tracks the e-mails that are being sent, and results that no attempt has collected yet.

    A send may outlast the attempt that started it, since `call_ms_max` is below `ANSWER_S_MAX`.
    """

    def __init__(self) -> None:
        # In the loop's default pool, slow sends would occupy all threads and block DNS lookups.
        self._threads = ThreadPoolExecutor(CONNECTIONS_MAX, "smtp")
        self._by_id: dict[str, asyncio.Future[Refused | None]] = {}

    async def run(
        self, server: MailServer, address: str, subject: str, text: str, message_id: str
    ) -> Refused | None:
        """Start sending a message unless it is already being sent, and await the result."""
        send = self._by_id.get(message_id)
        if send is None:
            send = self._by_id[message_id] = asyncio.get_running_loop().run_in_executor(
                self._threads, server.send, address, subject, text, message_id
            )
        # If this attempt is cancelled, the send continues, and the next attempt gets its result.
        await asyncio.wait([send])
        if self._by_id.get(message_id) is send:
            del self._by_id[message_id]
        return send.result()


def _connect(url: SplitResult, domain: str, context: ssl.SSLContext) -> smtplib.SMTP:
    port = url.port or _PORTS[url.scheme]
    host = url.hostname or ""
    try:
        if url.scheme == "smtps":
            return smtplib.SMTP_SSL(host, port, domain, timeout=ANSWER_S_MAX, context=context)
        return smtplib.SMTP(host, port, domain, timeout=ANSWER_S_MAX)
    except ssl.SSLCertVerificationError:
        # This is a mistake in the settings, and `NotSent` would report an outage.
        raise
    except OSError as error:
        raise NotSent from error


def _mailbox(address: str) -> str:
    """Return an e-mail address with its domain converted to ASCII (IDNA 2008).

    Returns "" unless the text is exactly one valid address.
    """
    local_part, _, domain = address.strip().rpartition("@")
    try:
        domain = domain if domain.isascii() else idna.encode(domain, uts46=True).decode()
    except UnicodeError:
        return ""
    is_plain = local_part.isprintable() and _ENCODED_WORD not in local_part
    is_valid = is_plain and _LOCAL_PART.fullmatch(local_part) and _DOMAIN.fullmatch(domain)
    return f"{local_part}@{domain}" if is_valid else ""


def _message(sender: str, recipient: str, subject: str, text: str, message_id: str) -> bytes:
    """Encode a message. The result is pure ASCII unless an address has a non-ASCII local part.

    The headers are written without `EmailMessage`, because that class would decode any encoded
    words in the header values, and the decoded text could contain line breaks.
    """
    is_plain = subject.isascii() and subject.isprintable() and _ENCODED_WORD not in subject
    if not is_plain or len(subject) > _PLAIN_SUBJECT_CHARS_MAX:
        # A line with an encoded word may have 76 characters, including the header's name.
        words = Charset("utf-8").header_encode_lines(subject, repeat(76 - len("Subject: ")))
        subject = "\r\n ".join(filter(None, words))
    headers = {
        "From": sender,
        "To": recipient,
        "Subject": subject,
        "Date": format_datetime(localtime()),
        "Message-ID": f"<{quote(message_id, safe='')}@{sender.rpartition('@')[2]}>",
    }
    body = EmailMessage(policy.SMTP.clone(cte_type="7bit"))
    body.set_content(text)
    return "".join(f"{name}: {value}\r\n" for name, value in headers.items()).encode() + bytes(body)


def _refused(why: str) -> Refused:
    return Refused(RefusalCode.EMAIL_REFUSED, f"the confirmation cannot be sent: {why}")


def _text(answer: bytes | str) -> str:
    return answer if isinstance(answer, str) else answer.decode(errors="replace")
