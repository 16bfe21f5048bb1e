"""Templates that escape all text, and the security headers of HTML pages."""

import json
import shlex
from functools import partial

from jinja2 import Environment, PackageLoader, StrictUndefined

HEADERS = {
    "content-security-policy": (
        "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; "
        "object-src 'none'"
    ),
    "x-content-type-options": "nosniff",
    # Do not use "no-referrer", because browsers would then send "Origin: null" for the console's
    # own forms.
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "x-frame-options": "DENY",
}


def templates_of(package: str) -> Environment:
    templates = Environment(
        loader=PackageLoader(package),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    templates.filters["pretty"] = partial(json.dumps, indent=2, ensure_ascii=False, default=str)
    templates.filters["shell"] = shlex.quote
    return templates
