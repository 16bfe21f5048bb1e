"""The files of docs/reference/other-styles.md, and a schema for an app's own tables."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg

from raytx.storage.postgres.url import find_url

PAGE = (Path(__file__).parents[1] / "docs/reference/other-styles.md").read_text()
FILES = dict(re.findall(r"```\w+\n(?:#|--) (\S+)\n(.*?)```", PAGE, re.DOTALL))


@contextmanager
def own_tables(data: str, script: str) -> Iterator[tuple[str, psycopg.Connection]]:
    """Create tables; yields `--data` with their search_path, and another program's connection."""
    schema = f"app_{uuid.uuid4().hex[:12]}"
    data += f"&options=-csearch_path%3D{schema}"
    with psycopg.connect(find_url(data).conninfo, autocommit=True) as other:
        other.execute(f"CREATE SCHEMA {schema}; {script}")
        yield data, other
