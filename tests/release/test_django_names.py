"""The released names that need Django remain. smoke/test_public_names.py checks all others."""

import json

from release.folders import PINNED
from release.public_names import broken_names, stored


def test_every_released_name_for_django_exists():
    then = json.loads(stored(PINNED).read_text(encoding="utf-8"))
    names = {path: one for path, one in then.items() if path.startswith("raytx.django_orm:")}
    assert names
    assert broken_names(names) == []
