"""The site builds strictly, and its Python reference has every public name."""

from __future__ import annotations

import html
import inspect
import re
import shutil
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest

import raytx
import raytx.loadgen
import raytx.serve
import raytx.testing
import raytx_web
from manual import ROOT, blocks
from raytx import RetryPolicy, Step
from raytx.actors import service

pytestmark = pytest.mark.xdist_group("site")

PUBLIC = {
    f"{module.__name__}.{name}": getattr(module, name)
    for module in (raytx, raytx.loadgen, raytx.serve, raytx.testing, raytx_web)
    for name in module.__all__
}
INTERNAL = {
    "raytx.Client": {"act", "abandon", "cancel_handle", "leave_to_parent"},
    "raytx.Handle": {"settle", "leave_to_parent"},
    "raytx.AnswerHandle": {"settle", "leave_to_parent"},
    "raytx.Waiting": {"encoded"},
    "raytx.Outcome": {"encoded", "encoded_value", "value_type"},
    "raytx.Context": set(),
    # `request_key` and `sagas` only raise an error that names their successors.
    "raytx.Call": {"request_key"},
    "raytx.RetryPolicy": {"delay_ms", "postponed_ms", "exhausted"},
    "raytx.Operator": set(),
    "raytx.Saga": {
        "operations",
        "validate_input",
        "adapt_input",
        "encode_input",
        "decode_input",
        "business_key_of",
        "labels_of",
        "encode_again",
        "sample",
        "rolls_back_in_reverse",
        "unstored_order",
    },
    "raytx.Step": {"build", "renamed"},
    "raytx.App": {
        "opening_inputs",
        "flow_named",
        "serializable",
        "databases",
        "web_services",
        "sagas",
    },
    "raytx.Tx": set(),
    "raytx.Event": {"encode", "read"},
    # These have a section under `FinalState`.
    "raytx.testing.Ended": {
        "captured",
        "committed",
        "database",
        "provider_books",
        "stored",
        "totals",
    },
    "raytx.testing.ServiceBench": set(),
}


def build(project: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    return subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The HTML of the built reference."""
    # Zensical writes only inside the project's folder, so build a copy
    project = tmp_path_factory.mktemp("site")
    shutil.copytree(ROOT / "docs", project / "docs")
    shutil.copy(ROOT / "mkdocs.yml", project)
    built = build(project)
    assert built.returncode == 0, built.stdout + built.stderr
    reference = project / "build/site/reference/python/index.html"
    return reference.read_text().partition("</article>")[0]


@pytest.fixture(scope="module")
def sections(page: str) -> dict[str, set[str]]:
    """The words of each public name's section."""
    _, *parts = re.split(r'<h3 id="\w+">(raytx(?:_web)?\.[\w.]+)', page)
    names = parts[::2]
    texts = parts[1::2]
    return {name: words_of(text) for name, text in zip(names, texts, strict=True)}


def words_of(markup: str) -> set[str]:
    """The words of some HTML, up to the next chapter's heading."""
    without_tags = re.sub(r"(?s)<h2.*|<[^>]*>", " ", markup)
    text = html.unescape(without_tags)
    return set(re.findall(r"\w+", text))


def members(kind: type) -> set[str]:
    """Public fields, methods and properties of a class, including inherited ones."""
    names = set(getattr(kind, "__struct_fields__", ()))
    if hasattr(kind, "__dataclass_fields__"):
        names |= {field.name for field in fields(kind) if field.init}
    return names | {
        name
        for name, found in inspect.getmembers(kind)
        if (inspect.isfunction(found) or isinstance(found, property)) and not name.startswith("_")
    }


@pytest.mark.parametrize("target", ["missing.md", "#missing"])
def test_a_broken_link_fails_the_build(tmp_path: Path, target: str) -> None:
    settings = (ROOT / "mkdocs.yml").read_text().partition("\nplugins:")[0]
    (tmp_path / "mkdocs.yml").write_text(settings)
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text(f"# Home\n\n[link]({target})\n")
    built = build(tmp_path)
    assert built.returncode != 0
    assert "does not exist" in built.stdout + built.stderr


def test_the_navigation_lists_every_page() -> None:
    settings, _, navigation = (ROOT / "mkdocs.yml").read_text().partition("\nnav:")
    forwarding = re.findall(r"(?m)^  /(\S+\.md)$", settings)
    pages = [path.relative_to(ROOT / "docs").as_posix() for path in (ROOT / "docs").rglob("*.md")]
    assert sorted(re.findall(r"\S+\.md", navigation) + forwarding) == sorted(pages)


def test_the_markdown_matches_the_docstrings() -> None:
    command = [sys.executable, ROOT / "docs/python_reference.py", "--check"]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    assert checked.returncode == 0
    assert checked.stdout + checked.stderr == ""


def test_every_public_name_has_a_section(sections: dict[str, set[str]]) -> None:
    assert sections.keys() == PUBLIC.keys()
    exported = set(service.__all__) - {"Operation"}
    assert exported <= set(raytx.__all__)


@pytest.mark.parametrize("name", INTERNAL)
def test_every_member_is_in_its_section(sections: dict[str, set[str]], name: str) -> None:
    public = members(PUBLIC[name]) - INTERNAL[name]
    assert public
    assert public - sections[name] == set()


def test_help_describes_every_field_of_a_ledger_row() -> None:
    described = re.findall(r"^    (\w+):", inspect.getdoc(raytx.LedgerRow), re.MULTILINE)
    assert members(raytx.LedgerRow) == set(described)


def test_only_help_shows_a_note(sections: dict[str, set[str]]) -> None:
    assert "importlib" in inspect.getdoc(raytx.connect).partition("Note:")[2]
    assert "importlib" not in sections["raytx.connect"]


def test_a_query_handle_has_the_methods_of_an_answer_handle() -> None:
    assert members(raytx.QueryHandle) == members(raytx.AnswerHandle)


def test_signatures_show_no_private_name_and_no_internal_constant() -> None:
    text = " ".join("".join(blocks("py")).split())
    assert "deadline_ms: int | timedelta = 30000" in text
    assert re.findall(r"\b_\w+", text) == []
    assert re.findall(r"\w+: [^=:]+ = [A-Z][A-Z_]+\b", text) == []


def test_the_documented_retry_defaults_match_the_code() -> None:
    page = (ROOT / "docs/reference/services.md").read_text()
    rows = dict(re.findall(r"^\| `([a-z_]+)` \| ([\d,]+ \| [\d,]+) \|", page, re.MULTILINE))
    step = {field.name: field.default for field in fields(Step)}
    for field in fields(RetryPolicy):
        both = [getattr(step[name], field.name) for name in ("prepare_retry", "finish_retry")]
        assert rows[field.name] == " | ".join(f"{value:,}" for value in both), field.name
