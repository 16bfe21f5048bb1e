"""Marks the variants of a test that the gate leaves out. Every other run includes them.

The gate runs every case of a parametrised test, but not in every combination, and on only one
setup. The choice depends on nothing but the test, so a rerun makes the same one.
"""

import re
from hashlib import sha256
from itertools import chain

import pytest

from distribution import has

# The gate runs all variants here: they are cheap, or the differences between them are the point.
COMPLETE = tuple(f"tests/{folder}/" for folder in ("unit", "smoke", "release", "conformance"))
# The ids of storage engines, drivers, web stacks, and numbers of shards.
SETUP = re.compile(
    r"sqlite|directory|postgres(ql)?|((flask|fastapi) )?(psycopg\w*|asyncpg)|django [aw]sgi|[12]"
)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    made = yield
    items = [item for item in made if _may_be_left_out(item)] if isinstance(made, list) else []
    if items:
        sample = items[0].get_closest_marker("gate_sample")
        variants = [tuple(item.callspec._idlist) for item in items]
        kept = chosen(items[0].originalname, variants)[: sample.args[0] if sample else None]
        for item, variant in zip(items, variants, strict=True):
            if variant not in kept:
                item.add_marker("variant")
    return made


def chosen(test, variants):
    """Return a few variants that have every case. A variant has one id for each `parametrize`."""
    is_setup = [all(map(SETUP.fullmatch, ids)) for ids in zip(*variants, strict=True)]
    cases = {
        variant: {(at, one) for at, one in enumerate(variant) if not is_setup[at]}
        for variant in sorted(variants, key=lambda ids: sha256(f"{test}{ids}".encode()).digest())
    }
    kept = []
    missing = set(chain(*cases.values()))
    while missing or not kept:
        kept.append(max(cases, key=lambda variant: len(cases[variant] & missing)))
        missing -= cases[kept[-1]]
    return kept


def _may_be_left_out(item):
    is_decided = any(has(item, marker) for marker in ("slow", "gate", "skip", "variant"))
    return hasattr(item, "callspec") and not is_decided and not item.nodeid.startswith(COMPLETE)
