"""`localstripe` on loopback, behind a layer with Stripe's rules for keys, and with faults.

    python stripe_server.py PORT KEYS_KEPT_S

The layer also has what `localstripe` lacks: a search, `amount_received`, and status checks. A test
steers it with POST /control/METHOD, whose JSON body has the arguments of that method of `Control`.
"""

import asyncio
import json
import random
import sys
import time
from collections import Counter
from dataclasses import dataclass

from aiohttp import web
from localstripe import resources
from localstripe.errors import UserError
from localstripe.resources import PaymentIntent, PaymentMethod, Refund
from localstripe.server import unflatten_data

FAULTS = ("500 before", "500 after", "lost answer")


@dataclass
class StoredAnswer:
    request: tuple
    at_s: float
    # None while the first request is in progress.
    answer: tuple | None = None


def stored(kind):
    return [one for one in resources.store.values() if type(one) is kind]


def refunds_of(intent):
    return [one for one in stored(Refund) if one.payment_intent == intent.id]


def error(status, code, kind="invalid_request_error"):
    return status, {"error": {"type": kind, "code": code, "message": code}}


def read(path, fields):
    match path:
        case ["payment_intents", "search"]:
            step = fields["query"].split("'")[3]
            found = [one for one in stored(PaymentIntent) if one.metadata["step"] == step]
            data = [one._export() for one in found]
            return {"object": "search_result", "data": data, "has_more": False}
        case ["payment_intents", reference]:
            return PaymentIntent._api_retrieve(reference)._export()
        case ["refunds"]:
            return Refund._api_list_all("/v1/refunds", **fields)._export()
    raise UserError(404, "no such path")


def write(path, fields):
    match path:
        case ["payment_intents"]:
            assert fields.pop("allowed_payment_method_types")
            return PaymentIntent._api_create(**fields)._export()
        case ["payment_intents", reference, action]:
            status = PaymentIntent._api_retrieve(reference).status
            if action == "capture" and status != "requires_capture":
                raise UserError(400, status, {"code": "payment_intent_unexpected_state"})
            return getattr(PaymentIntent, f"_api_{action}")(reference, **fields)._export()
        case ["refunds"]:
            intent = PaymentIntent._api_retrieve(fields["payment_intent"])
            left = intent.amount - sum(one.amount for one in refunds_of(intent))
            cents = int(fields.get("amount", left))
            if intent.status != "succeeded" or not 0 < cents <= left:
                raise UserError(400, "too much", {"code": "charge_already_refunded"})
            return Refund._api_create(**fields | {"amount": cents})._export()
    raise UserError(404, "no such path")


def answer_of(serve, path, fields):
    try:
        found = serve(path, fields)
    except UserError as refusal:
        return refusal.code, refusal.body
    if found["object"] == "payment_intent":
        found["amount_received"] = found["amount"] if found["status"] == "succeeded" else 0
    return 200, found


class Control:
    def __init__(self):
        self.fault_share = 0
        self.counts = Counter()
        # Whether to stop answering once the next refund has been paid, and whether that is so now.
        self.fails_after_refund = False
        self.is_down = False

    def set(self, **values):
        vars(self).update(values)

    def card(self, number):
        details = {"number": number, "exp_month": 1, "exp_year": 2090, "cvc": "123"}
        return PaymentMethod(type="card", card=details).id

    def lapse(self, reference):
        PaymentIntent._api_cancel(reference)

    def authenticate(self, reference, success):
        intent = PaymentIntent._api_retrieve(reference)
        return PaymentIntent._api_authenticate(reference, intent.client_secret, success)._export()

    def books(self):
        intents = {
            one.id: {
                "status": one.status,
                "order": one.metadata["order"],
                "cents": one.amount - sum(refund.amount for refund in refunds_of(one)),
            }
            for one in stored(PaymentIntent)
        }
        steps = [one.metadata.get("step") for one in stored(Refund)]
        return {"intents": intents, "refunded_steps": steps, "is_down": self.is_down, **self.counts}


class StripeLayer:
    def __init__(self, keys_kept_s):
        self._keys_kept_s = keys_kept_s
        self._answers = {}
        self._dice = random.Random(1)
        self._control = Control()

    async def control(self, request):
        method = getattr(self._control, request.match_info["method"])
        return web.json_response(method(**await request.json()))

    async def get(self, request):
        if self._control.is_down:
            return _response(error(503, "down", "api_error"))
        return _response(answer_of(read, request.path.split("/")[2:], dict(request.query)))

    async def post(self, request):
        if self._control.is_down:
            return _response(error(503, "down", "api_error"))
        form = await request.post()
        key = request.headers["Idempotency-Key"]
        asked = (request.path, sorted(form.items()))
        known = self._answers.get(key)
        if known and time.monotonic() - known.at_s < self._keys_kept_s:
            return self._repeat(known, asked)
        known = self._answers[key] = StoredAnswer(asked, time.monotonic())
        await asyncio.sleep(0.01)
        path = request.path.split("/")[2:]
        fault = self._fault_for(path)
        if fault != "500 before":
            known.answer = json.loads(json.dumps(answer_of(write, path, unflatten_data(form))))
        if fault.startswith("500"):
            known.answer = error(500, "oops", "api_error")
        if fault == "lost answer" and request.transport:
            request.transport.abort()
        return _response(known.answer)

    def _repeat(self, known, asked):
        if known.request != asked:
            self._control.counts["other parameters"] += 1
            return _response(error(400, "other_parameters", "idempotency_error"))
        if known.answer is None:
            return _response(error(409, "idempotency_key_in_use"))
        self._control.counts[f"replayed {known.answer[0]}"] += 1
        return _response(known.answer, {"Idempotent-Replayed": "true"})

    def _fault_for(self, path):
        control = self._control
        fault = self._dice.choice(FAULTS) if self._dice.random() < control.fault_share else "none"
        if path == ["refunds"] and control.fails_after_refund:
            control.set(fails_after_refund=False, is_down=True)
            fault = "500 after"
        control.counts[fault] += 1
        return fault


def _response(answer, headers=None):
    status, body = answer
    return web.json_response(body, status=status, headers=headers)


if __name__ == "__main__":
    # localstripe would write its objects to a fixed file in /tmp.
    resources.Store.dump_to_disk = lambda _store: None
    layer = StripeLayer(float(sys.argv[2]))
    app = web.Application()
    app.router.add_post("/control/{method}", layer.control)
    app.router.add_get("/v1/{path:.*}", layer.get)
    app.router.add_post("/v1/{path:.*}", layer.post)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), print=None, access_log=None)
