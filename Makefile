# Each target needs: pip install -e '.[test,lint]'
.PHONY: format lint types test test-slow docs

format:
	ruff check --fix --exit-zero --quiet .
	ruff format .

lint:
	ruff check .
	ruff format --check .

types:
	mypy

test:
	pytest

test-slow:
	pytest -m slow

docs:
	python docs/generate.py
	mkdocs build --strict
