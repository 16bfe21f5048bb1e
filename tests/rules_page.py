"""Reads the tables of the manual's page of rules."""

from manual import ROOT

PAGE = (ROOT / "docs/explanation/rules.md").read_text()


def table(heading: str) -> dict[str, list[str]]:
    """Return the cells of the table with this first heading, by the first cell of each row."""
    lines = PAGE[PAGE.index(f"| {heading} |") :].partition("\n\n")[0].splitlines()[2:]
    rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return {first: others for first, *others in rows}
