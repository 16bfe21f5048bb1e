"""Holds, captures, cancels and refunds card payments at a provider with Stripe's PaymentIntents.

What the provider documents (https://docs.stripe.com/api/idempotent_requests) decides how:

- A payment is created first, which touches no card, and confirmed after that, which holds the
  money. The same idempotency key returns the same payment. So a payment whose state is unknown is
  created again, and what is returned is cancelled: it cannot be confirmed any more.
- Keys are forgotten after 24 hours. A payment or refund that may be older is searched by the key in
  its metadata.
- An answer is stored with its key, also a 500. A payment is captured or cancelled at most once in
  any case, so these requests have no key: a repeat would get the stored 500 for a day.
"""

from __future__ import annotations

import os
from http import HTTPStatus
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode, urlsplit

from pydantic import SecretStr
from pydantic_core import from_json

from raytx.actors.models import RefusalCode
from raytx.actors.service import NotYet, Refused
from raytx.orchestrator.core.retry import CALL_MS_MAX
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.rpc.http_connections import Connections, UnknownEffectError
from raytx.orchestrator.values.redaction import redact

if TYPE_CHECKING:
    from collections.abc import Mapping

    import httpx2

URL_VARIABLE, KEY_VARIABLE = "RAYTX_PAYMENT_URL", "RAYTX_PAYMENT_SECRET"
# The provider keeps them for 24 hours; the rest is for clocks that differ
KEYS_KEPT_MS = 23 * 3_600_000
# Of these the provider does not count the minor units of ISO 4217
_OTHER_UNITS = frozenset({"ISK", "MGA", "UGX"})
_THIS_MACHINE = frozenset({"127.0.0.1", "::1", "localhost"})
# The request was understood and is refused; all others may pass or need an operator
_REFUSALS = frozenset({HTTPStatus.BAD_REQUEST, HTTPStatus.PAYMENT_REQUIRED, HTTPStatus.NOT_FOUND})


class PaymentIntents:
    """The provider's requests that a shop needs; amounts are in minor units.

    Args:
        url: of the provider, such as https://api.stripe.com.
        secret_key: the shop's secret key there.
        transport: of httpx2, a stand-in for tests.
    """

    def __init__(
        self, url: str, secret_key: SecretStr, transport: httpx2.AsyncBaseTransport | None = None
    ) -> None:
        self._url, self._secret_key = url, secret_key
        self._connections = Connections(url.rstrip("/"), CALL_MS_MAX / 1_000, transport)

    @classmethod
    def from_environment(cls) -> PaymentIntents:
        """The provider that the environment variables name; `check_settings` checks them."""
        key = SecretStr(os.environ.get(KEY_VARIABLE, ""))
        return cls(os.environ.get(URL_VARIABLE, ""), key)

    def check_settings(self) -> None:
        """Refuse settings with which no payment is possible.

        Raises:
            DefiniteError: E_CONFIG, naming the environment variable.
        """
        if find_spec("httpx2") is None:
            raise _wrong("payments need httpx2: pip install 'raytx[http]'")
        if not self._url:
            raise _wrong(f"set {URL_VARIABLE} to the payment provider's URL")
        try:
            parts = urlsplit(self._url)
            is_secure = parts.scheme == "https" and bool(parts.hostname)
            is_here = parts.scheme == "http" and parts.hostname in _THIS_MACHINE
        except ValueError:
            is_secure = is_here = False
        if not (is_secure or is_here) or "@" in parts.netloc:
            raise _wrong(
                f"{URL_VARIABLE} must begin with https:// and a host, without a password; "
                "http:// is for a provider on this machine"
            )
        key = self._secret_key.get_secret_value()
        if not key:
            raise _wrong(f"set {KEY_VARIABLE} to your secret key at the payment provider")
        if not (key.isascii() and key.isprintable()) or " " in key:
            raise _wrong(f"{KEY_VARIABLE} must be one word of letters, digits and signs")

    async def authorize(
        self, key: str, amount_minor: int, currency: str, card_token: SecretStr
    ) -> str | Refused:
        """Hold money on a card.

        Args:
            key: names the payment.
            amount_minor: how much.
            currency: ISO code.
            card_token: the provider's token for the card.

        Returns:
            The payment's id, or why the card cannot pay.
        """
        if currency in _OTHER_UNITS:
            return Refused(RefusalCode.PAYMENT_REFUSED, f"{currency} is not supported")
        card = {"type": "card", "card[token]": card_token.get_secret_value()}
        method = await self._send("payment_methods", card, f"{key}-card")
        if "error" in method:
            return _refused(method["error"])
        payment = await self._create(key, amount_minor, currency)
        if not isinstance(payment, str):
            return _refused(payment)
        confirmed = {
            "payment_method": _id_of(method),
            # A customer who would have to do something is not there any more
            "error_on_requires_action": "true",
        }
        refused = await self._change(
            payment, "confirm", "requires_capture", confirmed, f"{key}-confirm"
        )
        return refused or payment

    async def capture(self, payment: str) -> Refused | None:
        """Take the money that is held, once."""
        return await self._change(payment, "capture", "succeeded")

    async def cancel(self, payment: str) -> None:
        """Release the money that is held; the payment can never be confirmed again."""
        refused = await self._change(payment, "cancel", "canceled")
        if refused is not None:
            raise UnknownEffectError(f"cancel {payment}: {refused.message}")

    async def cancel_unknown(
        self, key: str, amount_minor: int, currency: str, *, is_old: bool
    ) -> None:
        """Cancel the payment of this key, if there is one, and leave none that can be confirmed.

        Args:
            key: of the payment.
            amount_minor: as in `authorize`.
            currency: as in `authorize`.
            is_old: whether the provider may have forgotten the key.
        """
        created = await self._create(key, amount_minor, currency)
        if isinstance(created, str):
            await self.cancel(created)
        elif not _is_impossible(created):
            raise UnknownEffectError(f"find payment {key}: {_refused(created).message}")
        if is_old:
            query = urlencode({"query": f"metadata['key']:'{key}'"})
            found = await self._send(f"payment_intents/search?{query}")
            for payment in _list_of(found):
                await self.cancel(_id_of(payment))

    async def refund(
        self, key: str, payment: str, amount_minor: int, *, is_old: bool
    ) -> Refused | NotYet | None:
        """Give money of a captured payment back to its card, once.

        Args:
            key: names the refund.
            payment: the payment's id.
            amount_minor: how much.
            is_old: whether the provider may have forgotten the key.

        Returns:
            None if it was done.
        """
        found = await self._send(f"payment_intents/{payment}")
        if found.get("status") == "requires_capture":
            # A refund now would release all that is held
            return NotYet(f"{payment} is held and not captured yet")
        if is_old:
            refunds = await self._send(f"refunds?payment_intent={payment}&limit=100")
            if any(one.get("metadata", {}).get("key") == key for one in _list_of(refunds)):
                return None
        asked = {"payment_intent": payment, "amount": amount_minor, "metadata[key]": key}
        refund = await self._send("refunds", asked, key)
        return _refused(refund["error"]) if "error" in refund else None

    async def _create(self, key: str, amount_minor: int, currency: str) -> str | dict[str, Any]:
        """Create a payment, or find the one of this key; returns its id, or the error."""
        asked = {
            "amount": amount_minor,
            "currency": currency.lower(),
            "capture_method": "manual",
            "payment_method_types[]": "card",
            "metadata[key]": key,
        }
        created = await self._send("payment_intents", asked, f"{key}-create")
        if "error" in created:
            return dict(created["error"])
        if created.get("metadata") != {"key": key} or created.get("amount") != amount_minor:
            raise UnknownEffectError(f"create: the answer is for another payment than {key}")
        return _id_of(created)

    async def _change(
        self,
        payment: str,
        action: str,
        wanted: str,
        asked: Mapping[str, Any] | None = None,
        key: str = "",
    ) -> Refused | None:
        """Bring a payment into a state; it may be there already, because of an earlier request."""
        found = await self._send(f"payment_intents/{payment}/{action}", asked or {}, key)
        error = found.get("error")
        now = (error.get("payment_intent") or {}) if error else found
        if now.get("id") == payment and now.get("status") == wanted:
            return None
        if error:
            return _refused(error)
        raise UnknownEffectError(f"{action} {payment}: the answer has status {now.get('status')!r}")

    async def _send(
        self, path: str, asked: Mapping[str, Any] | None = None, key: str = ""
    ) -> dict[str, Any]:
        """Send a request, a POST if it asks for something.

        Returns:
            What the provider answered; `error` is in it if it refuses.

        Raises:
            UnknownEffectError: there is no answer that says what has happened.
        """
        import httpx2  # noqa: PLC0415 - loaded where a request is sent, not by commands such as `raytx list`

        what = path.partition("?")[0]
        headers = {
            "Authorization": f"Bearer {self._secret_key.get_secret_value()}",
            "Accept-Encoding": "identity",
            "Content-Type": "application/x-www-form-urlencoded",
        }
        if key:
            headers["Idempotency-Key"] = key
        body = urlencode(asked or {}).encode()
        method = "GET" if asked is None else "POST"
        try:
            answer = await self._connections.send(headers, body, method=method, path=f"/v1/{path}")
        except httpx2.TransportError as error:
            problem = "in time" if isinstance(error, httpx2.TimeoutException) else "that is whole"
            raise UnknownEffectError(f"{what}: no answer {problem}") from error
        if answer.status not in (HTTPStatus.OK, *_REFUSALS):
            advice = f": check {KEY_VARIABLE}" if answer.status == HTTPStatus.UNAUTHORIZED else ""
            raise UnknownEffectError(f"{what}: answered {answer.status}{advice}", answer.status)
        try:
            found: Any = from_json(answer.content)
        except ValueError:
            found = None
        is_valid = isinstance(found, dict) and (
            "error" not in found
            if answer.status == HTTPStatus.OK
            else isinstance(found.get("error"), dict)
        )
        if not is_valid or _is_mistake(found):
            raise UnknownEffectError(f"{what}: answered {answer.status} with something unknown")
        return dict(found)


def _is_mistake(found: dict[str, Any]) -> bool:
    """Whether a key came with another request than before: that refuses nothing."""
    return bool(found.get("error", {}).get("type") == "idempotency_error")


def _is_impossible(error: Mapping[str, Any]) -> bool:
    """Whether amount or currency are refused, so that no earlier request made a payment either."""
    codes = ("amount_too_small", "amount_too_large")
    return error.get("code") in codes or error.get("param") in ("amount", "currency")


def _refused(error: Mapping[str, Any]) -> Refused:
    message = redact(str(error.get("message") or error.get("code") or ""))
    if error.get("type") == "card_error":
        return Refused(RefusalCode.CARD_DECLINED, message)
    return Refused(RefusalCode.PAYMENT_REFUSED, f"{error.get('code')}: {message}")


def _id_of(found: Mapping[str, Any]) -> str:
    found_id = found.get("id")
    if not isinstance(found_id, str) or not found_id.replace("_", "").isalnum():
        raise UnknownEffectError("an answer has no id")
    return found_id


def _list_of(found: Mapping[str, Any]) -> list[dict[str, Any]]:
    listed = found.get("data")
    if not isinstance(listed, list):
        raise UnknownEffectError("an answer has no list")
    return listed


def _wrong(problem: str) -> DefiniteError:
    return DefiniteError(ErrorCode.CONFIG, problem)
