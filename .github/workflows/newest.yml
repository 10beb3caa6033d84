# Users install newer versions than those of constraints.txt. This run finds what they break.
name: Newest dependencies

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: truncate --size 0 constraints.txt
      - run: make setup && .venv/bin/pip freeze
      - run: make test test-integration
