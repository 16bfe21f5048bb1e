"""MkDocs hooks: show mkdocstrings the package as it is installed."""  # noqa: INP001 - a script

from __future__ import annotations

import atexit
import shutil
import tempfile
from pathlib import Path
from typing import Any, Final

from mkdocs.plugins import event_priority

ROOT: Final = Path(__file__).resolve().parents[1]


@event_priority(100)
def on_config(config: Any) -> None:
    """Link the source folders into a `raytx` package, since none of them has that name."""
    view = Path(tempfile.mkdtemp(prefix="raytx-docs-"))
    atexit.register(shutil.rmtree, view)
    (view / "raytx").mkdir()
    public = (ROOT / "orchestrator" / "public").glob("*.py")
    for source in (*public, ROOT / "orchestrator", ROOT / "actors"):
        (view / "raytx" / source.name).symlink_to(source)
    config.plugins["mkdocstrings"].config.handlers["python"]["paths"] = [str(view)]
