"""Decoders for the messages that pass between simulated processes."""

from __future__ import annotations

import msgspec

from raytx.wire.log_messages import AppendReply, AppendRequest
from raytx.wire.messages import ClientBatch, CommandBatch, Inquiry, OutcomeBatch, ReplyBatch

COMMANDS = msgspec.msgpack.Decoder(CommandBatch)
REQUESTS = msgspec.msgpack.Decoder(ClientBatch)
REPLIES = msgspec.msgpack.Decoder(ReplyBatch)
OUTCOMES = msgspec.msgpack.Decoder(OutcomeBatch)
APPEND = msgspec.msgpack.Decoder(AppendRequest)
APPENDED = msgspec.msgpack.Decoder(AppendReply)
INQUIRIES = msgspec.msgpack.Decoder(list[Inquiry])
