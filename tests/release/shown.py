"""The code that a release's manual shows. Only this is pinned."""

import re
from pathlib import Path

# The section of the manual whose names a later release may drop.
_EARLIER_NAMES = re.compile(r"(?ms)^## Earlier names\n.*?(?=^## )")


def pages_of(checkout: Path) -> str:
    """The text of the pages for users."""
    pages = [checkout / "README.md", *sorted(checkout.glob("docs/**/*.md"))]
    text = "\n".join(page.read_text() for page in pages if page.parent.name != "contributing")
    return _EARLIER_NAMES.sub("", text)


def code_of(checkout: Path) -> str:
    """The blocks, inline code and reference headings of those pages, and the linked examples."""
    quoted = re.findall(r"(?ms)```.*?```|`[^`]+`|^#+ \w+\.[\w.]+$", pages_of(checkout))
    examples = [file.read_text() for file in sorted(checkout.glob("docs/examples/**/*.py"))]
    return "\n".join([*quoted, *examples])
