name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  part:
    strategy:
      fail-fast: false
      matrix:
        part: [gate, servers, browser, ray, stories]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/cache@v4
        with:
          path: ~/.cache/uv
          key: uv-${{ hashFiles('.ci/constraints.txt') }}
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run ${{ matrix.part }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: test-reports-${{ matrix.part }}
          path: build/reports

  catalogue:
    needs: part
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v4
        with:
          pattern: test-reports-*
          merge-multiple: true
          path: build/reports
      - run: .ci/run catalogue

  macos:
    runs-on: macos-15
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: pip install -e '.[test]' --constraint .ci/constraints.txt
      - run: raytx demo --in-process
      - run: >-
          pytest -W error -k "not postgresql" tests/system/deploy/in_process
          tests/system/storage/test_system_without_linux.py tests/system/test_pytest_plugin.py
