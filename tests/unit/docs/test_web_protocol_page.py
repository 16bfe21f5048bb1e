"""Both sides of the protocol understand the messages that its page shows."""

import msgspec

from manual import block_with
from raytx.actors.runtime.databases.web.envelope import WebEnvelope, WebOutcome, WebReply
from raytx_web.envelope import parse
from raytx_web.references import resolved


def test_the_reference_in_the_envelope_leads_to_the_id_in_the_answer():
    envelope = block_with('"claim":').encode()
    reply = msgspec.json.decode(block_with('"outcome": "prepared"'), type=WebReply)
    assert msgspec.json.decode(envelope, type=WebEnvelope).claim == parse(envelope).claim
    assert reply.outcome is WebOutcome.PREPARED
    assert resolved(parse(envelope).requests[1], reply.responses).target == "/shipments/4/parcels"
