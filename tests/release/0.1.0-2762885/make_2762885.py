"""The data in this folder records its app under this name, which was that of the script that wrote it."""

from release.gallery import app

__all__ = ["app"]
