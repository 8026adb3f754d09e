name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # The runner sets CONDA to a folder, and the Makefile expects the program.
      - run: CONDA="$CONDA/bin/conda" .ci/run
      - run: make docs
