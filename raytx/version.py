"""The version of this release."""

from typing import Final

# A constant, because the package's metadata is missing in a checkout and stale in an editable
# installation. A test compares it with `pyproject.toml`.
VERSION: Final = "0.13.0"
