"""Reads the tables of the manual's page of rules."""

from manual import ROOT

PAGE = (ROOT / "docs/reference/rules.md").read_text()
# The page's words for each kind of transaction, and the source's.
KINDS = {
    "foreground": "submitted",
    "resumed": "woken",
    "background from": "started by",
    "background": "started",
}


def table(heading: str) -> dict[str, list[str]]:
    """Return the cells of the table with this first heading, by the first cell of each row."""
    lines = PAGE[PAGE.index(f"| {heading} |") :].partition("\n\n")[0].splitlines()[2:]
    rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return {first: others for first, *others in rows}


def lock_times() -> dict[str, list[str]]:
    """Return how long rows stay locked, by the source's name for the kind of transaction."""
    rows = {}
    for kind, cells in table("Transaction").items():
        shown = next(words for words in KINDS if kind.startswith(words))
        rows[kind.replace(shown, KINDS[shown])] = cells
    return rows
