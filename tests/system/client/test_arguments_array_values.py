"""Inputs with values of numpy and pandas are accepted like Python's own."""

from __future__ import annotations

import sys
from datetime import date, datetime, timedelta
from decimal import Decimal
from types import ModuleType
from typing import Any

import numpy as np
import pytest
from pydantic import BaseModel

from raytx.client.arguments import as_python
from raytx.client.client import _Used
from raytx.definitions.definition import Step
from raytx.definitions.saga import Saga
from raytx.errors import DefiniteError


class Sample(BaseModel):
    count: int = 0
    price: Decimal = Decimal(0)
    at: datetime | None = None
    more: Any = None


SAGA = Saga(
    name="sample",
    input=Sample,
    steps=[Step(name="s", service="x", request=lambda _: {}, compensation="undo")],
)
# numpy has no time zones
AT = datetime.fromisoformat("2025-03-08T12:00:00.123456")


@pytest.mark.parametrize(
    ("data", "plain"),
    [
        ({"more": np.int64(3)}, {"more": 3}),
        ({"more": [np.float32(1.5), {"a": np.bool_(True)}]}, {"more": [1.5, {"a": True}]}),
        ({"price": np.int32(5)}, {"price": 5}),
        ({"more": np.array([[1, 2]])}, {"more": [[1, 2]]}),
        ({"at": np.datetime64(AT, "ns")}, {"at": AT}),
        ({"more": np.datetime64("2025-03-08")}, {"more": datetime.fromisoformat("2025-03-08")}),
        ({"more": np.timedelta64(5, "m")}, {"more": timedelta(minutes=5)}),
        ({"more": {np.int64(7): 1}}, {"more": {7: 1}}),
        ({"more": (np.str_("x"), np.uint8(1))}, {"more": ["x", 1]}),
    ],
)
def test_numpy_values_become_python_values(data: dict[str, Any], plain: dict[str, Any]) -> None:
    assert _Used(SAGA, {}, None).encode(data) == SAGA.encode_input(plain)


def test_pandas_objects_are_converted_by_their_values(monkeypatch: pytest.MonkeyPatch) -> None:
    pandas = ModuleType("pandas")
    monkeypatch.setitem(sys.modules, "pandas", pandas)
    missing = type("NaTType", (), {"__module__": "pandas._libs.tslibs.nattype"})()
    moment = type(
        "Timestamp", (datetime,), {"__module__": "pandas", "to_pydatetime": lambda _: AT}
    )(2025, 3, 8)
    assert as_python({"at": moment, "more": [missing]}) == {"at": AT, "more": [None]}


@pytest.mark.parametrize("value", [{"a": [1, "b", None]}, date(2025, 3, 8), [], {}, "text", object])
def test_plain_python_data_is_not_copied(value: Any) -> None:
    assert as_python(value) is value


def test_self_referential_data_is_refused() -> None:
    endless: list[Any] = []
    endless += [endless, endless, np.int64(1)]
    for data in ({"more": endless}, {"count": "many"}):
        with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
            _Used(SAGA, {}, None).encode(data)
