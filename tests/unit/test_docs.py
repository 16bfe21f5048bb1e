"""Generated pages match the code; every error code in the source is in the catalogue."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path
from types import ModuleType

import pytest

from raytx.actors.models import REFUSALS, RefusalCode
from raytx.actors.runtime.steps.ledger import TABLE, RowState
from raytx.errors import CATALOGUE, ErrorCode
from raytx.loadgen.chaos.fault_plan import PLANNED
from raytx.orchestrator.core.state.transaction import TRANSITIONS
from raytx.wire.messages import Kind

ROOT = Path(__file__).resolve().parents[2]
SOURCES = [
    path
    for package in ("orchestrator", "actors", "loadgen", "raytx")
    for path in sorted((ROOT / package).rglob("*.py"))
]
PAGES = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "benchmarks/README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "tests").rglob("*.md")),
]
CODE = re.compile(r"\bE_[A-Z][A-Z_]*[A-Z]\b")
PAGE_LINK = re.compile(r"(?:docs|\.\.)/([a-z-]+/[a-z-]+\.md(?:#[a-z0-9-]+)?)")


@pytest.fixture(scope="module")
def generator() -> ModuleType:
    spec = importlib.util.spec_from_file_location("docs_generate", ROOT / "docs" / "generate.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_the_generated_tables_are_up_to_date(generator: ModuleType) -> None:
    for path in generator.TABLES:
        page = path.read_text()
        assert generator.with_tables(path, page) == page, (
            f"run `python docs/generate.py`: {path.name} differs"
        )
    assert generator.main(["--check"]) == 0


def test_every_error_code_and_refusal_is_in_the_catalogue() -> None:
    assert set(CATALOGUE) == set(ErrorCode)
    assert set(REFUSALS) == set(RefusalCode)


def test_every_error_code_is_listed_for_one_reader(generator: ModuleType) -> None:
    assert sorted(re.findall(r"### (\w+)", generator.errors_table())) == sorted(ErrorCode)


def test_catalogue_entries_are_not_empty() -> None:
    for code, entry in CATALOGUE.items():
        assert entry.meaning, code
        assert entry.remedy, code


def test_every_code_that_the_source_names_exists() -> None:
    known = {code.value for code in ErrorCode}
    assert SOURCES
    for path in SOURCES:
        assert set(CODE.findall(path.read_text())) - known == set(), path


def test_the_pages_name_only_codes_that_exist() -> None:
    known = {code.value for code in ErrorCode}
    for path in sorted((ROOT / "docs").rglob("*.md")):
        assert set(CODE.findall(path.read_text())) - known == set(), path.name


def test_the_tests_page_lists_every_fault() -> None:
    section = (
        (ROOT / "tests/README.md")
        .read_text()
        .partition("| Fault | Action |")[2]
        .partition("\n\n")[0]
    )
    first_cells = [row.split("|")[1] for row in section.splitlines() if row.startswith("| `")]
    named = [name for cell in first_cells for name in re.findall(r"`([a-z-]+)`", cell)]
    assert sorted(named) == sorted(PLANNED)


def test_the_documented_tables_have_every_cell(generator: ModuleType) -> None:
    assert set(TABLE) == {(state, kind) for state in (None, *RowState) for kind in Kind}
    ledger = generator.ledger_table()
    transaction = generator.transaction_table()
    assert len(ledger.splitlines()) == 2 + 1 + len(RowState) + 1
    assert all(following.name in transaction for following in TRANSITIONS.values())


def test_an_outdated_page_is_detected(generator: ModuleType) -> None:
    page = generator.PROTOCOL.read_text()
    changed = page.replace("COMMITTING", "CONFIRMING")
    assert generator.with_tables(generator.PROTOCOL, changed) != changed


def test_missing_markers_are_an_error(generator: ModuleType) -> None:
    with pytest.raises(ValueError, match="markers"):
        generator.with_tables(generator.PROTOCOL, "# a page without tables")


def links(path: Path) -> list[str]:
    """Return a page's links to files or headings that do not exist in the repository."""
    wrong = []
    for target in re.findall(r"\]\(([^)\s]+)\)", path.read_text()):
        if target.startswith("http"):
            continue
        name, _, heading = target.partition("#")
        found = (path.parent / name).resolve() if name else path
        titles = (
            re.findall(r"^#+ (.+)$", found.read_text(), re.MULTILINE)
            if heading and found.is_file()
            else []
        )
        anchors = {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}
        if not found.exists() or (heading and heading not in anchors):
            wrong.append(target)
    return wrong


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_link_has_a_target(path: Path) -> None:
    assert links(path) == []


def test_every_link_in_the_source_has_a_target(tmp_path: Path) -> None:
    files = [*SOURCES, *ROOT.glob("raytx/telemetry/*.yaml"), *ROOT.glob("web/raytx_web/**/*.py")]
    named = {link for path in files for link in PAGE_LINK.findall(path.read_text())}
    assert "how-to/recover.md" in named
    page = tmp_path / "page.md"
    page.write_text("".join(f"[a]({ROOT}/docs/{link})" for link in sorted(named)))
    assert links(page) == []


def test_a_broken_link_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# A title\n[a](#a-title) [b](#another) [c](page.md) [d](none.md)")
    assert links(page) == ["#another", "none.md"]


def test_every_exemption_links_to_a_section_of_the_guarantees_or_the_rules() -> None:
    page = (ROOT / "docs/contributing/verification.md").read_text()
    _, _, *rows = page.partition("| Exemption |")[2].partition("\n\n")[0].splitlines()
    assert rows
    link = re.compile(r"/(?:guarantees|rules)\.md#[\w-]+\) \|$")
    assert [row for row in rows if not link.search(row)] == []
