"""E-mail confirmations, and the outbox for unsent messages."""

from __future__ import annotations

import asyncio
import smtplib
import ssl
from pathlib import Path

import pytest
from pydantic import SecretStr

from polling import WAIT_S
from providers.mail_server import Mailbox, receiving
from raytx import NotSent, Refused
from raytx.actors.shop.email_notification import EmailNotification, EmailRequest, MailServer
from raytx.errors import DefiniteError
from raytx.testing import ServiceBench

CERTIFICATE = Path(__file__).parents[1] / "self_signed.pem"
REQUEST = EmailRequest(
    order_id="order-1",
    tracking="T1",
    amount_minor=1_530,
    currency="GBP",
    email="ann@example.org",
    phone="+44 20 7946 0958",
    message_id="0a1b",
)
TEXT = "Order order-1 is confirmed: 15.30 GBP, tracking number T1"


def service(url: str, sender: str = "orders@shop.example.org") -> EmailNotification:
    made = EmailNotification(MailServer(SecretStr(url), sender))
    made.check_settings()
    return made


def server_tls() -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(CERTIFICATE)
    return context


async def test_a_confirmation_is_sent_with_the_same_id_each_time() -> None:
    mailbox = Mailbox()
    async with receiving(mailbox) as port:
        sends = service(f"smtp://127.0.0.1:{port}?starttls=no")
        for _ in range(2):
            assert await sends.ask_send(REQUEST) == "0a1b"
    first, second = mailbox.messages
    assert first["Message-ID"] == second["Message-ID"] == "<0a1b@shop.example.org>"
    assert first["From"] == "orders@shop.example.org"
    assert first["To"] == "ann@example.org"
    assert first["Subject"] == "Order order-1 is confirmed"
    assert first["Date"]
    assert first.get_content().strip() == TEXT


def test_unsent_messages_stay_in_the_outbox() -> None:
    bench = ServiceBench(service(""))
    delivered = bench.perform("t1", "send", REQUEST)
    assert (delivered.channels, delivered.emailed) == (["email", "sms"], False)
    assert bench.state["outbox/order-1/email"] == ["ann@example.org", TEXT]
    emailed = bench.service.perform_send(
        bench.state, REQUEST.model_copy(update={"order_id": "order-2"}), "0a1b"
    )
    assert (emailed.channels, emailed.emailed) == (["sms"], True)
    del bench.state["outbox/order-2/sms"]
    assert bench.audit().violations == []


async def test_a_permanent_refusal_parks_the_step_and_other_failures_are_retried() -> None:
    mailbox = Mailbox()
    async with receiving(mailbox) as port:
        sends = service(f"smtp://127.0.0.1:{port}?starttls=no")
        mailbox.refused["ann@example.org"] = "550 no such user"
        refused = await sends.ask_send(REQUEST)
        assert isinstance(refused, Refused)
        assert "550 no such user" in refused.message
        assert sends.perform_send({}, REQUEST, refused) is refused
        mailbox.refused["ann@example.org"] = "450 greylisted"
        with pytest.raises(smtplib.SMTPRecipientsRefused):
            await sends.ask_send(REQUEST)
        odd = await sends.ask_send(REQUEST.model_copy(update={"email": "a,b@example.org"}))
        assert "not a valid e-mail address" in odd.message
    with pytest.raises(NotSent, match="refused"):
        await sends.ask_send(REQUEST)
    assert mailbox.messages == []


@pytest.mark.parametrize("scheme", ["smtp", "smtps"])
async def test_the_server_is_verified_and_gets_the_password_encrypted(
    scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailbox = Mailbox()
    tls = server_tls()
    options = {"ssl": tls} if scheme == "smtps" else {"tls_context": tls}
    options |= {"auth_require_tls": scheme == "smtp"}
    async with receiving(mailbox, **options) as port:
        sends = service(f"{scheme}://shop:p%40ss@127.0.0.1:{port}")
        with pytest.raises(ssl.SSLCertVerificationError):
            await sends.ask_send(REQUEST)
        monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
        assert await sends.ask_send(REQUEST) == "0a1b"
    assert mailbox.logins == [("shop", "p@ss")]


async def test_a_server_without_encryption_gets_nothing() -> None:
    mailbox = Mailbox()
    async with receiving(mailbox) as port:
        with pytest.raises(smtplib.SMTPNotSupportedError):
            await service(f"smtp://shop:secret@127.0.0.1:{port}").ask_send(REQUEST)
    assert mailbox.messages == mailbox.logins == []


@pytest.mark.parametrize(
    ("url", "sender", "problem"),
    [
        ("mail.example.org:25", "a@example.org", "RAYTX_SMTP_URL must be"),
        ("smtp://user:h%C3%ADdden@mail.example.org", "a@example.org", "must be ASCII"),
        ("smtp://[", "a@example.org", "RAYTX_SMTP_URL must be"),
        ("smtp://mail.example.org:x", "a@example.org", "RAYTX_SMTP_URL must be"),
        ("smtp://user:hidden@mail.example.org", "", "set RAYTX_SMTP_FROM"),
        ("smtp://user:hidden@mail.example.org", "orders", "set RAYTX_SMTP_FROM"),
    ],
)
def test_invalid_settings_are_named_in_the_error(url: str, sender: str, problem: str) -> None:
    with pytest.raises(DefiniteError, match=problem) as raised:
        service(url, sender)
    assert "hidden" not in str(raised.value)


async def delivered(*, sender="orders@example.org", smtputf8=False, goodbye="221 Bye", **changes):
    """Send one confirmation; returns the answer and the server's mailbox."""
    mailbox = Mailbox()
    mailbox.goodbye = goodbye
    async with receiving(mailbox, enable_SMTPUTF8=smtputf8) as port:
        sends = service(f"smtp://127.0.0.1:{port}?starttls=no", sender)
        return await sends.ask_send(REQUEST.model_copy(update=changes)), mailbox


@pytest.mark.parametrize(
    "goodbye", ["421 closing", "221-the connection ends here", "x" * 9_000], ids=len
)
async def test_an_accepted_message_counts_as_sent_even_if_quit_fails(goodbye: str) -> None:
    answer, mailbox = await delivered(goodbye=goodbye)
    assert answer == "0a1b"
    assert len(mailbox.messages) == 1


async def test_retries_wait_for_a_slow_send_but_other_messages_do_not() -> None:
    mailbox = Mailbox()
    mailbox.may_answer.clear()
    async with receiving(mailbox) as port, asyncio.timeout(WAIT_S):
        sends = service(f"smtp://127.0.0.1:{port}?starttls=no")
        given_up = asyncio.create_task(sends.ask_send(REQUEST))
        await mailbox.received.wait()
        mailbox.received.clear()
        given_up.cancel()
        other = REQUEST.model_copy(update={"message_id": "2c3d"})
        later = asyncio.gather(*map(sends.ask_send, (REQUEST, REQUEST, other)))
        await mailbox.received.wait()
        mailbox.may_answer.set()
        assert await later == ["0a1b", "0a1b", "2c3d"]
    assert [one["Message-ID"][1:5] for one in mailbox.messages] == ["0a1b", "2c3d"]


async def test_the_reply_to_the_data_command_may_take_ten_minutes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits_s = []
    data = smtplib.SMTP.data

    def watched(server: smtplib.SMTP, message: bytes):
        limits_s.append(server.sock.gettimeout())
        return data(server, message)

    monkeypatch.setattr(smtplib.SMTP, "data", watched)
    await delivered()
    assert limits_s == [600]


@pytest.mark.parametrize(
    "order_id",
    ["=?utf-8?q?1=0D=0AX-Extra:_1?=", "=?utf-8?b?QQ==?=", "注文-1", "é " * 120 + "1", "7" * 255],
    ids=lambda text: text[:12],
)
async def test_an_order_id_arrives_intact_in_a_7_bit_message(order_id: str) -> None:
    _, mailbox = await delivered(order_id=order_id, message_id="a> <é")
    (message,) = mailbox.messages
    (envelope,) = mailbox.envelopes
    assert message["Subject"] == f"Order {order_id} is confirmed"
    assert message.get_content().strip() == TEXT.replace("order-1", order_id)
    assert message["Message-ID"] == "<a%3E%20%3C%C3%A9@example.org>"
    assert "X-Extra" not in message
    assert envelope.original_content.isascii()


@pytest.mark.parametrize(
    ("address", "sent_to"),
    [
        ("ann@bücher.example", "ann@xn--bcher-kva.example"),
        # IDNA 2003 would send the mail to a different domain, strasse.example.
        ("ann@Straße.example", "ann@xn--strae-oqa.example"),
        ("jörg@bücher.example", "jörg@xn--bcher-kva.example"),
        ("o'neil+shop@example.org", "o'neil+shop@example.org"),
        ('"a,b"@example.org', '"a,b"@example.org'),
    ],
)
async def test_international_addresses_are_delivered(address: str, sent_to: str) -> None:
    _, mailbox = await delivered(email=address, sender=address, smtputf8=not sent_to.isascii())
    (envelope,) = mailbox.envelopes
    assert envelope.mail_from == sent_to
    assert envelope.rcpt_tos == [sent_to]
    assert f"\r\nTo: {sent_to}\r\n".encode() in envelope.original_content
    assert envelope.smtp_utf8 is not sent_to.isascii()


@pytest.mark.parametrize(
    ("address", "problem"),
    [
        ("jörg@example.org", "the server lacks SMTPUTF8"),
        ("=?utf-8?q?a=0D=0AX-Extra=3A1?=@example.org", "not a valid e-mail address"),
        ("ann(comment)@example.org", "not a valid e-mail address"),
        ("ann@example.org>", "not a valid e-mail address"),
        ('"a\x00"@example.org', "not a valid e-mail address"),
        ("ann@ü..example", "not a valid e-mail address"),
    ],
)
async def test_an_address_that_cannot_be_used_is_refused(address: str, problem: str) -> None:
    refused, mailbox = await delivered(email=address)
    assert problem in refused.message
    assert mailbox.messages == []
