"""The pages of the manual, their Python examples, and the output that they show for them."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
# The tutorial's blocks build on each other, so one test follows all of them in order.
TUTORIAL = (ROOT / "docs/tutorial/first-app.md").read_text()
TEXT = "\n".join(page.read_text() for page in PAGES if page.name != "first-app.md")


def blocks(language: str, text: str = TEXT) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def other_blocks(text: str = TEXT) -> list[str]:
    """Every block except Python examples, signatures and diagrams."""
    found = re.findall(r"(?ms)^( *```\w*)\n(.*?)^ *```$", text)
    return [block for fence, block in found if fence not in {"```python", "```py", "```mermaid"}]


def block_with(fragment: str, text: str = TEXT) -> str:
    """The one block that contains a fragment. The README and the front page may both have it."""
    found = {block for block in other_blocks(text) if fragment in block}
    assert len(found) == 1, f"{len(found)} blocks of the manual contain {fragment!r}"
    return found.pop()


# The examples by module name, which is taken from the comment in their first line.
EXAMPLES = {
    named[1]: source for source in blocks("python") if (named := re.match(r"# (\w+)\.py\n", source))
}
# These are linked instead of shown.
LINKED = {file.stem: file.read_text() for file in ROOT.glob("docs/examples/trip/*.py")}
LINKED["two_banks"] = (ROOT / "docs/examples/two_banks.py").read_text()
EXAMPLES |= LINKED
# The lines that a script prints, by module name
OUTPUTS = {
    run[1]: block.splitlines()[1:]
    for block in blocks("console")
    if (run := re.match(r"\$ (?:pip .* && )?python (\w+)\.py(?: +#.*)?\n", block))
}
# With this module, the tests of the food order's variants need no database.
FAKE_ORDERS = """
from raytx import SerializableService, State
from restaurant import Move, Order


class FakeOrders(SerializableService):
    name = "orders"

    def transact_save(self, state: State, order: Order) -> None:
        state[order.id] = "PENDING"

    def transact_move(self, state: State, move: Move) -> None:
        state[move.id] = move.state
"""


def write_examples(folder: Path) -> None:
    for name, source in EXAMPLES.items():
        (folder / f"{name}.py").write_text(source)
    for name in ("store", "orders"):
        (folder / f"{name}.sql").write_text(block_with(f"-- {name}.sql"))


def patched(source: str, page: str) -> str:
    """An example after the change that a page shows as its only diff."""
    (diff,) = blocks("diff", page)
    return with_diff(source, diff)


def with_diff(source: str, diff: str) -> str:
    for hunk in diff.split("@@\n"):
        before, after = (
            "".join(line[1:] for line in hunk.splitlines(keepends=True) if line[0] != other)
            for other in "+-"
        )
        assert before in source
        source = source.replace(before, after)
    return source
