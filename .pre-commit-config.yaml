# The hooks use the tools of the active environment, so they have the versions that CI has
repos:
  - repo: local
    hooks:
      - id: lint
        name: ruff check
        entry: ruff check --force-exclude
        language: system
        types: [python]
      - id: format
        name: ruff format
        entry: ruff format --force-exclude
        language: system
        types: [python]
      - id: types
        name: mypy
        entry: mypy
        language: system
        types: [python]
        pass_filenames: false
