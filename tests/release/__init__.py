"""Samples of stored data, and the pins of 0.12.0, in one folder for each release or data format.

Stored data names its app and its classes, as in `release.ferry:app`. The modules of every folder
are therefore imported directly from this package, and no two of them may have the same name.
"""

from pathlib import Path

__path__ += sorted({str(module.parent) for module in Path(__file__).parent.glob("*/*.py")})
