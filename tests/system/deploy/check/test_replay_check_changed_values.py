"""The deploy check says what differs in a logged request, without showing the values."""

import json
from datetime import timedelta
from typing import Any

import pytest
from pydantic import BaseModel

from polling import WAIT_S
from raytx import App, Call, DefiniteError, Flow, Service, Tx, connect


class Nothing(BaseModel): ...


class Mail(Service):
    name = "mail"

    async def prepare_send(self, call: Call, request: Any) -> None: ...

    commit_send = None

    async def rollback_send(self, call: Call, request: Any, result: None) -> None: ...


def release(request):
    mail = Mail()
    text = json.dumps(request)

    @Flow.define(services=[mail])
    async def remind(tx: Tx, _: Nothing) -> None:
        await tx.step(mail.prepare_send, json.loads(text))
        await tx.sleep(timedelta(days=3))

    return App(flows=[remind])


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        (51515, 71717, "its value differs"),
        ("Please pay", "Pay now", "its value differs"),
        (["ada", 51515], ["ada", 71717], "the value at index 1 differs"),
        ({"fee": 51515}, {"fee": 71717}, "field 'fee' differs"),
    ],
)
def test_a_changed_value_is_not_blamed_on_the_form(tmp_path, old, new, words):
    with connect(tmp_path, app=release(old), in_process=True) as client:
        client.submit("remind", {}, key="one").waiting().answer(WAIT_S)
    with pytest.raises(DefiniteError, match=words) as refused:
        connect(tmp_path, app=release(new), in_process=True)
    assert "71717" not in refused.value.message
