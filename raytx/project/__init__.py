"""Reads a project for every command: `[tool.raytx]` in pyproject.toml, and the file `.env`."""
