"""The hostel's stored data, and changed releases of its code."""

from __future__ import annotations

import sys
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from raytx.application.app import App, load_app
from raytx.definitions.settings import Settings
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.deploy_check import check_app, next_requests
from raytx.deploy.launch import Supervision, new_record
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.core.effects import Effects
from raytx.storage.engines import place_at
from raytx.storage.place import stopped
from unit.actors.shop.shop_in_process import Shop

SOURCE = Path(__file__).with_name("hostel.py").read_text()
APP = "edited_hostel:app"
Edit = tuple[str, str]

RENAMED = ('"pay"', '"debit"')
DEARER = ("50 *", "60 *")
NEW_VERSION = ("version=1", "version=2")
REQUIRED_IN_INPUT = ("    guest: str\n", "    guest: str\n    room: int\n")
FEE = 'Step(name="fee", service="till", operation="charge", request=charge, compensation="refund")'
WITH_FEE = ("[pay, approve,", f"[pay, {FEE}, approve,")


class Hostel:
    """The app's file, and the data on which it has run."""

    def __init__(self, folder: Path, data: Path | str) -> None:
        self.folder = folder
        self.place = place_at(data)
        self.source = SOURCE
        self.deployed = App([], [])

    def load(self, *edits: Edit) -> App:
        source = self.source
        for old, new in edits:
            assert old in source
            source = source.replace(old, new)
        (self.folder / "edited_hostel.py").write_text(source)
        sys.modules.pop("edited_hostel", None)
        return load_app(APP)

    def run(self, *guests: str, edits: tuple[Edit, ...] = (), lost: str = "") -> list[str]:
        """Deploy the app, submit stays and return their ids; commands for `lost` are dropped."""
        app = self.deployed = self.load(*edits)
        with closing(Shop(self.place.data, app, uuid.uuid4().hex)) as shop:
            record = new_record(self.place, "log", app, APP, Settings(), supervision=Supervision())
            self.place.write_record(
                replace(stopped(record), definitions=definitions_of(app, APP, ""))
            )
            for guest in guests:
                shop.submit(guest, "stay", {"guest": guest}, until=lost)
        with closing(self.place.read_log()) as log:
            by_key = dict(log.rows("SELECT key, txn FROM transactions"))
        return [by_key[guest] for guest in guests]

    def append(self, *records) -> None:
        with closing(Shop(self.place.path, self.load(), uuid.uuid4().hex)) as shop:
            effects = Effects()
            effects.records.extend(records)
            shop._append(effects)

    def forget_definitions(self, code: str = "") -> None:
        self.place.write_record(replace(self.place.record(), definitions=None, code=code))

    def check(self, *edits: Edit) -> None:
        app = self.load(*edits)
        previous = list(next_requests(self.place, self.deployed))
        check_app(self.place, app, definitions_of(app, APP, ""), previous)

    def refusal(self, *edits: Edit) -> str:
        with pytest.raises(DefiniteError) as caught:
            self.check(*edits)
        assert caught.value.code == ErrorCode.CONFIG
        return caught.value.message


@pytest.fixture
def hostel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hostel]:
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    yield Hostel(folder, tmp_path / "data")
    sys.modules.pop("edited_hostel", None)
