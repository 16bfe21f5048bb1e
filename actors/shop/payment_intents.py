"""A client for Stripe's PaymentIntents API, which holds, captures, cancels and refunds payments.

The design follows from https://docs.stripe.com/api/idempotent_requests:

- A payment is first created, which does not charge the card. It is then confirmed, which holds the
  money. The same idempotency key always returns the same payment. So if a payment's state is
  unknown, the client repeats the create request and cancels the payment that it gets back. A
  cancelled payment can no longer be confirmed.
- The provider forgets keys after 24 hours. A payment or refund that may be older than that is found
  by searching for the key in the metadata.
- The provider stores every answer with its key, even a 500. Capture and cancel requests are sent
  without a key, because a retry would get the stored 500 for a day. These two requests take effect
  at most once even without a key.
- If the stored answer to creating a payment is a 500, no caller has learned the payment's id. The
  payment can never be confirmed, so there is nothing to cancel.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode, urlsplit

from pydantic import SecretStr

from raytx.actors.models import RefusalCode
from raytx.actors.runtime.providers.not_sent import NotSent
from raytx.actors.service import NotYet, Refused
from raytx.errors import config_error
from raytx.extras import install_extra
from raytx.retry import CALL_MS_MAX
from raytx.rpc.http_connections import (
    Connections,
    HttpAnswer,
    NoConnectionError,
    UnknownEffectError,
    configured_proxy,
    is_http_url,
    is_local_host,
)
from raytx.values.redaction import redact

if TYPE_CHECKING:
    import httpx2

URL_VARIABLE = "RAYTX_PAYMENT_URL"
KEY_VARIABLE = "RAYTX_PAYMENT_SECRET"
# The API version is pinned, because otherwise the account's default version applies. Later versions
# reject `payment_method_types`. That parameter cannot be dropped for an open payment, because an
# idempotency key is bound to the parameters of its first request.
API_VERSION = "2026-08-26.dahlia"
# How long to wait before the status of a pending refund is read again.
REFUND_POLL_MS = 60_000
# The provider keeps idempotency keys for 24 hours. One hour is subtracted for clock skew.
KEYS_KEPT_MS = 23 * 3_600_000
# For these currencies, the provider's minor units differ from those of ISO 4217.
_OTHER_UNITS = frozenset({"ISK", "MGA", "UGX"})
_REFUND_PENDING = ("pending", "requires_action")
# These statuses are definite refusals. Any other error may be temporary or need an operator.
_REFUSALS = frozenset({HTTPStatus.BAD_REQUEST, HTTPStatus.PAYMENT_REQUIRED, HTTPStatus.NOT_FOUND})


class PaymentIntents:
    """A client for the payment provider's API; amounts are in minor units.

    Args:
        url: the provider's URL, such as https://api.stripe.com.
        secret_key: the shop's secret API key.
        transport: an httpx2 transport, such as a fake for tests.
    """

    def __init__(
        self, url: str, secret_key: SecretStr, transport: httpx2.AsyncBaseTransport | None = None
    ) -> None:
        self._url = url
        self._secret_key = secret_key
        self._connections = Connections(url.rstrip("/"), CALL_MS_MAX / 1_000, transport)

    @classmethod
    def from_environment(cls) -> PaymentIntents:
        """Create the client from environment variables, which `check_settings` validates."""
        key = SecretStr(os.environ.get(KEY_VARIABLE, ""))
        return cls(os.environ.get(URL_VARIABLE, ""), key)

    def check_settings(self) -> None:
        """Reject settings that would make payments impossible.

        Raises:
            DefiniteError: E_CONFIG, naming the environment variable.
        """
        if find_spec("httpx2") is None:
            raise config_error(f"payments need httpx2: {install_extra('http')}")
        if not self._url:
            raise config_error(f"set {URL_VARIABLE} to the payment provider's URL")
        parts = urlsplit(self._url if is_http_url(self._url) else "")
        is_private = parts.scheme == "https" or is_local_host(parts.hostname or "")
        # A login in the URL would take the Authorization header, which the secret key needs.
        if not is_private or "@" in parts.netloc:
            raise config_error(
                f"{URL_VARIABLE} must begin with https:// and a host, without a password; http:// "
                "is allowed only for a provider on this machine"
            )
        configured_proxy()
        key = self._secret_key.get_secret_value()
        if not key:
            raise config_error(f"set {KEY_VARIABLE} to your secret key at the payment provider")
        if not (key.isascii() and key.isprintable()) or " " in key:
            raise config_error(
                f"{KEY_VARIABLE} must be a single word of letters, digits and punctuation"
            )

    async def authorize(
        self, key: str, amount_minor: int, currency: str, card_token: SecretStr
    ) -> str | Refused:
        """Hold money on a card; return the payment's id, or why the card cannot pay."""
        if currency in _OTHER_UNITS:
            return Refused(RefusalCode.PAYMENT_REFUSED, f"{currency} is not supported")
        card = {"type": "card", "card[token]": card_token.get_secret_value()}
        with _first_request():
            method = await self._send("payment_methods", card, f"{key}-card")
        if "error" in method:
            return _refused(method["error"])
        payment = await self._create(key, amount_minor, currency)
        if not isinstance(payment, str):
            return _refused(payment)
        confirmed = {
            "payment_method": _id_of(method),
            # The customer is no longer present to authenticate.
            "error_on_requires_action": "true",
        }
        refused = await self._change(
            payment, "confirm", "requires_capture", confirmed, f"{key}-confirm"
        )
        return refused or payment

    async def capture(self, payment: str) -> Refused | None:
        """Capture the held money, at most once."""
        with _first_request():
            return await self._change(payment, "capture", "succeeded")

    async def cancel(self, payment: str) -> None:
        """Release the money that is held; the payment can never be confirmed again."""
        refused = await self._change(payment, "cancel", "canceled")
        if refused is not None:
            raise UnknownEffectError(f"cancel {payment}: {refused.message}")

    async def cancel_unknown(
        self, key: str, amount_minor: int, currency: str, *, is_old: bool
    ) -> None:
        """Cancel the payment with this idempotency key, so that it can never be confirmed.

        The payment may or may not exist.

        `is_old` means that the provider may have forgotten the key.
        """
        must_search = is_old
        try:
            created = await self._create(key, amount_minor, currency)
        except UnknownEffectError as error:
            if error.response is None or not _is_stored_failure(error.response):
                raise
            # Unless the error is marked as a replay, only a search can rule out a payment.
            must_search = is_old or not error.response.is_replay
        else:
            if isinstance(created, str):
                await self.cancel(created)
            elif not _is_impossible(created):
                raise UnknownEffectError(f"find payment {key}: {_refused(created).message}")
        if must_search:
            query = f"metadata['key']:'{key}'"
            async for payment in self._pages("payment_intents/search", query=query):
                await self.cancel(_id_of(payment))

    async def refund(
        self, key: str, payment: str, amount_minor: int, *, is_old: bool
    ) -> Refused | NotYet | None:
        """Refund a captured payment to its card, at most once per `key`.

        Returns None once the refund has succeeded, and `NotYet` while it is pending. `is_old` means
        that the provider may have forgotten the key.
        """
        with _first_request():
            found = await self._send(f"payment_intents/{payment}")
        if found.get("status") == "requires_capture":
            # Refunding an uncaptured payment would release the entire hold.
            return NotYet(f"{payment} is held but not captured yet")
        refund = await self._find_refund(key, payment) if is_old else None
        return _outcome_of(refund or await self._create_refund(key, payment, amount_minor))

    async def _create_refund(self, key: str, payment: str, amount_minor: int) -> dict[str, Any]:
        """Create or find the refund for this key, and return its current state or the error."""
        asked = {"payment_intent": payment, "amount": amount_minor, "metadata[key]": key}
        try:
            refund = await self._send("refunds", asked, key)
        except UnknownEffectError as error:
            # The request may have taken effect despite the 500.
            if not (error.response and _is_stored_failure(error.response)):
                raise
            if found := await self._find_refund(key, payment):
                return found
            raise
        if refund.get("status") in _REFUND_PENDING:
            # A replayed answer has the status of the first request, so fetch the current one.
            return await self._find_refund(key, payment) or refund
        return refund

    async def _find_refund(self, key: str, payment: str) -> dict[str, Any] | None:
        refunds = [refund async for refund in self._pages("refunds", payment_intent=payment)]
        return next(
            (refund for refund in refunds if (refund.get("metadata") or {}).get("key") == key), None
        )

    async def _pages(self, path: str, **query: str) -> AsyncIterator[dict[str, Any]]:
        cursor: dict[str, str] = {}
        while True:
            page = await self._send(f"{path}?{urlencode({**query, 'limit': 100, **cursor})}")
            listed = page.get("data")
            if not isinstance(listed, list) or not all(isinstance(entry, dict) for entry in listed):
                raise UnknownEffectError(f"{path}: the answer does not contain a list")
            for item in listed:
                yield item
            if not page.get("has_more"):
                return
            previous = cursor
            if page.get("next_page"):
                cursor = {"page": page["next_page"]}
            elif listed:
                cursor = {"starting_after": _id_of(listed[-1])}
            if cursor == previous:
                raise UnknownEffectError(
                    f"{path}: the answer does not say how to fetch the next page"
                )

    async def _create(self, key: str, amount_minor: int, currency: str) -> str | dict[str, Any]:
        """Create or find the payment for this key, and return its id or the error."""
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
            raise UnknownEffectError(f"create: the answer is for a payment other than {key}")
        return _id_of(created)

    async def _change(
        self,
        payment: str,
        action: str,
        wanted: str,
        asked: Mapping[str, Any] | None = None,
        key: str = "",
    ) -> Refused | None:
        """Move a payment to the state `wanted`. An earlier request may already have done so."""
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
        """Send a request: a POST if `asked` has parameters, and a GET otherwise.

        Returns:
            The provider's answer, which contains `error` if the request was refused.

        Raises:
            UnknownEffectError: there is no answer, or the answer does not show whether the request
                took effect.
        """
        what = path.partition("?")[0]
        headers = {
            "Authorization": f"Bearer {self._secret_key.get_secret_value()}",
            "Stripe-Version": API_VERSION,
            "Content-Type": "application/x-www-form-urlencoded",
        }
        if key:
            headers["Idempotency-Key"] = key
        body = urlencode(asked or {}).encode()
        method = "GET" if asked is None else "POST"
        answer = await self._connections.send(
            headers, body, method=method, path=f"/v1/{path}", name=what
        )
        if answer.status not in (HTTPStatus.OK, *_REFUSALS):
            advice = f": check {KEY_VARIABLE}" if answer.status == HTTPStatus.UNAUTHORIZED else ""
            stored = " (stored with the idempotency key)" if answer.is_replay else ""
            raise UnknownEffectError(f"{what}: answered {answer.status}{stored}{advice}", answer)
        found = _document(answer)
        is_valid = (
            bool(found) and "error" not in found
            if answer.status == HTTPStatus.OK
            else isinstance(found.get("error"), dict)
        )
        if not is_valid or _is_mistake(found):
            raise UnknownEffectError(f"{what}: answered {answer.status} with an unrecognized body")
        return found


@contextmanager
def _first_request() -> Iterator[None]:
    """Tell raytx that a handler has sent nothing if the block's only request cannot connect."""
    try:
        yield
    except NoConnectionError as error:
        raise NotSent from error


def _document(answer: HttpAnswer) -> dict[str, Any]:
    try:
        return answer.json_object()
    except ValueError:
        return {}


def _is_stored_failure(answer: HttpAnswer) -> bool:
    """Whether the provider has stored this server error, and will repeat it for the same key.

    A failure that is not stored may hide an earlier success, so an answer counts as stored only if
    it is marked as a replay. However, a gateway may drop all of the provider's headers. In that
    case, a 500 with the provider's error document is assumed to be stored.
    """
    if answer.is_replay or "Request-Id" in answer.headers:
        return answer.is_replay and answer.status >= HTTPStatus.INTERNAL_SERVER_ERROR
    error = _document(answer).get("error")
    is_own = isinstance(error, dict) and error.get("type") == "api_error"
    return is_own and answer.status == HTTPStatus.INTERNAL_SERVER_ERROR


def _outcome_of(refund: Mapping[str, Any]) -> Refused | NotYet | None:
    if "error" in refund:
        return _refused(refund["error"])
    name = f"refund {_id_of(refund)}"
    status = refund.get("status")
    if status == "succeeded":
        return None
    if status in _REFUND_PENDING:
        return NotYet(
            f"{name} is pending: {refund.get('pending_reason') or status}", REFUND_POLL_MS
        )
    if status in ("failed", "canceled"):
        reason = refund.get("failure_reason") or "unknown"
        return Refused(
            RefusalCode.PAYMENT_REFUSED,
            f"{name} has status {status} ({reason}): repay the customer another way, then resolve "
            "the step",
        )
    raise UnknownEffectError(f"{name} has the unknown status {status!r}")


def _is_mistake(found: dict[str, Any]) -> bool:
    """Whether the provider reports that the key was reused for a different request.

    This error does not count as a refusal.
    """
    return bool(found.get("error", {}).get("type") == "idempotency_error")


def _is_impossible(error: Mapping[str, Any]) -> bool:
    """Whether the amount or currency is invalid, in which case earlier attempts failed too."""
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
