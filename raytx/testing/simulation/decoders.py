"""Decoders for the messages that pass between simulated processes."""

from __future__ import annotations

import msgspec

from raytx.wire.log_messages import AppendReply, AppendRequest
from raytx.wire.messages import ClientBundle, CommandBundle, Inquiry, OutcomeBundle, ReplyBundle

COMMANDS = msgspec.msgpack.Decoder(CommandBundle)
REQUESTS = msgspec.msgpack.Decoder(ClientBundle)
REPLIES = msgspec.msgpack.Decoder(ReplyBundle)
OUTCOMES = msgspec.msgpack.Decoder(OutcomeBundle)
APPEND = msgspec.msgpack.Decoder(AppendRequest)
APPENDED = msgspec.msgpack.Decoder(AppendReply)
INQUIRIES = msgspec.msgpack.Decoder(list[Inquiry])
