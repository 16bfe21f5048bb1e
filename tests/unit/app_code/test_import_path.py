"""If a file path is given instead of a module, the error names the module to use."""

from __future__ import annotations

from pathlib import Path

import pytest

from raytx.application.app import load_app
from raytx.errors import DefiniteError
from raytx.telemetry.tracer import check_tracing
from raytx.testing.run_all import CheckPlan, find_flows


@pytest.mark.parametrize(
    ("typed", "told"),
    [
        ("./hotel.py:stay", "write hotel:stay"),
        ("hotel.py:stay", "write hotel:stay"),
        ("booking/hotel.py:stay", "write booking.hotel:stay"),
        ("../hotel.py:stay", "write hotel:stay"),
        ("{here}/booking/hotel.py:stay", "write booking.hotel:stay"),
        ("/srv/booking/hotel.py:stay", "write hotel:stay"),
        ("booking/hotel:stay", "write booking.hotel:stay"),
        ("no_hotel.stay", "write no_hotel:stay"),
        ("no_hotel:stay", "write "),
        (".hotel:stay", "write "),
        ("", "write "),
        (":stay", "write "),
    ],
)
def test_a_file_path_is_refused_as_a_module_name(
    typed: str, told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    typed = typed.format(here=tmp_path)
    for load in (load_app, lambda path: find_flows(CheckPlan(path)), check_tracing):
        with pytest.raises(DefiniteError, match="E_CONFIG") as caught:
            load(typed)
        assert told in caught.value.message
