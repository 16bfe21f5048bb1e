# Each target needs: pip install -e '.[test,lint]'
.PHONY: format lint types test test-all docs pins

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

test-all:
	pytest tests

docs:
	python docs/generate.py
	python docs/python_reference.py
	zensical build --clean --strict

# The versions that CI installs; needs uv
pins:
	uv pip compile --quiet --upgrade --no-header --no-annotate --python-version $$(cat .python-version) \
		--extra test --extra lint pyproject.toml --output-file .ci/constraints.txt
