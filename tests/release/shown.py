"""The code that a release's manual shows. Only this is pinned."""

import re
from pathlib import Path


def pages_of(checkout: Path) -> str:
    """The text of the pages for users."""
    pages = [checkout / "README.md", *sorted(checkout.glob("docs/**/*.md"))]
    return "\n".join(page.read_text() for page in pages if page.parent.name != "contributing")


def code_of(checkout: Path) -> str:
    """The blocks, inline code and reference headings of those pages, and the linked examples."""
    quoted = re.findall(r"(?ms)```.*?```|`[^`]+`|^#+ \w+\.[\w.]+$", pages_of(checkout))
    examples = [file.read_text() for file in sorted(checkout.glob("docs/examples/**/*.py"))]
    return "\n".join([*quoted, *examples])
