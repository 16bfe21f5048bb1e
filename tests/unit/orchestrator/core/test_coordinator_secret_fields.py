"""Secret fields stay secret in inputs, requests, results, state and all output."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel, SecretBytes, SecretStr, ValidationError

from raytx.actors.runtime.handler_state.state import OperationState, RoundState
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import Service, State
from raytx.admin.timeline.steps import shown_value
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.definitions.saga import Saga
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.values.redaction import REDACTED, redact
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status
from unit.orchestrator.core.coordinator_bench import CoreBench, commands, step

CANARY = "correct horse battery staple"


class Login(BaseModel):
    user: str = "ada"
    pin: SecretStr
    key: SecretBytes = SecretBytes(b"\x00\xff")


LOGIN = Login(pin=SecretStr(CANARY))


def test_a_secret_is_stored_and_reads_back_as_a_secret() -> None:
    plain = decode_plain(encode_plain(LOGIN))
    assert plain["pin"] == SecretStr(CANARY)
    assert plain["key"] == SecretBytes(b"\x00\xff")
    assert Login.model_validate(plain) == LOGIN
    # The encodings must be equal, so that fingerprints match.
    assert encode_plain(Login.model_validate(plain)) == encode_plain(LOGIN)


def test_redacted_data_does_not_contain_a_secret() -> None:
    plain = decode_plain(encode_plain({"login": LOGIN, "list": [SecretStr(CANARY)]}))
    for shown in (
        str(plain),
        repr(plain),
        json.dumps(redact(plain)),
        json.dumps(redact(shown_value(encode_plain(plain)))),
    ):
        assert CANARY not in shown
    assert redact(plain)["login"] == {"user": "ada", "pin": REDACTED, "key": REDACTED}


# This shows that the check above can fail.
def test_a_plain_field_is_not_a_secret() -> None:
    assert CANARY in json.dumps(redact({"login": {"pin": CANARY}}))


def test_an_unknown_extension_is_refused() -> None:
    with pytest.raises(ValueError, match="extension 99 is not known"):
        decode_plain(msgspec.msgpack.encode(msgspec.msgpack.Ext(99, b"x")))


def test_state_keeps_secrets() -> None:
    state = OperationState(RoundState(lambda _: None, list))
    state["login"] = {"pin": SecretStr(CANARY)}
    assert state["login"]["pin"].get_secret_value() == CANARY
    state["model"] = LOGIN
    assert CANARY not in str(state["model"])
    with pytest.raises(TypeError, match="not plain data"):
        state["odd"] = {"x": object()}


def test_a_secret_passes_from_the_input_through_a_result_into_another_request() -> None:
    def second(context: Any) -> dict[str, Any]:
        return {"pin": context.results["a"]["pin"]}

    first_step = step("a", request=lambda context: {"pin": context.input.pin})
    bench = CoreBench(
        Saga(name="sample", input=Login, steps=(first_step, step("b", "a", request=second)))
    )
    (first,) = commands(bench.begun(data=LOGIN))
    assert decode_plain(first.request)["pin"] == SecretStr(CANARY)
    (follows,) = commands(bench.reply(first, Status.YES, result=first.request))
    assert decode_plain(follows.request)["pin"] == SecretStr(CANARY)


class Vault(Service):
    """Raises an error with a secret in its text, as a careless handler may."""

    name = "vault"

    def prepare_open(self, state: State, request: Login) -> Login:
        Number.model_validate({"number": request.pin.get_secret_value()})
        return request

    def commit_open(self, state: State, request: Login, result: Login) -> None: ...

    def rollback_open(self, state: State, request: Login, result: Login) -> None: ...


class Number(BaseModel):
    number: int


def test_the_text_of_a_validation_error_does_not_contain_the_value(tmp_path: Path) -> None:
    # pydantic's own message does contain the value.
    with pytest.raises(ValidationError, match=CANARY) as failure:
        Number.model_validate({"number": CANARY})
    assert CANARY not in redact(str(failure.value))
    assert f"input_value={REDACTED}, input_type=str" in redact(str(failure.value))
    create_store(tmp_path / "vault.sqlite", "vault")
    store = Store(SqliteServiceTables(tmp_path / "vault.sqlite", "vault", "run"))
    try:
        command = Command(
            make_id(9, 1, 1, 1),
            "s",
            Kind.PREPARE,
            attempt=1,
            epoch=1,
            operation="open",
            request=encode_plain(LOGIN),
        )
        (outcome,) = RoundRunner("vault", Vault().bound, store).run(
            [Work(command, "shard-0")], Retention(), 1_000
        )
        assert outcome.reply is not None
        assert outcome.reply.code == "E_SERVICE_ERROR"
        assert CANARY not in outcome.reply.message
    finally:
        store.close()
