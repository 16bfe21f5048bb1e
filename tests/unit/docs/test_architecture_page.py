"""docs/explanation/architecture.md lists the files that one committed order passes."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import FrameType

from raytx.orchestrator.core.messages import OutcomeStatus
from unit.shop.shop_in_process import Shop, order

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/explanation/architecture.md").read_text()
SECTION = PAGE.split("\n## The way of one committed order\n")[1].split("\n## ")[0]
PASSED = re.findall(r"^\| `([^`]+\.py)`", SECTION, re.MULTILINE)
NAMED = set(re.findall(r"`((?:orchestrator|actors)/[^`]+\.py)`", SECTION))
# The example app, and what only the shop in one process calls
OTHERS = ("actors/shop/", "actors/models.py", "actors/accounting.py", "orchestrator/runtime/app.py")


def test_the_files_exist_and_are_few() -> None:
    assert [name for name in NAMED if not (ROOT / name).is_file()] == []
    assert len(PASSED) == len(set(PASSED)) < 40
    assert f"passes {len(PASSED)} files" in SECTION


def test_no_file_that_an_order_passes_is_missing(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    goods = {
        "stock": [{"sku": "85123A", "quantity": 10}],
        "accounts": [{"account": "c-1", "amount_minor": 5_000}],
    }
    opened = shop.submit("goods", "open_books", goods)
    assert opened is not None
    assert opened.status is OutcomeStatus.COMMITTED
    # The first one creates what is kept for each service
    assert shop.submit("order-1", "place_order", order(1)) is not None
    called: set[str] = set()

    def note(frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            called.add(frame.f_code.co_filename)

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        outcome = shop.submit("order-2", "place_order", order(2))
    finally:
        sys.setprofile(before)
    shop.close()
    assert outcome is not None
    assert outcome.status is OutcomeStatus.COMMITTED
    files = {
        Path(name).relative_to(ROOT).as_posix()
        for name in called
        if name.startswith((f"{ROOT}/orchestrator/", f"{ROOT}/actors/"))
    }
    # The core, the log and the services; the calls between them are function calls here
    assert len(files) > 20
    assert {name for name in files if not name.startswith(OTHERS)} <= NAMED
