name: test-all

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-all:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      # One Python for each supported JAX line. The last one becomes python3.
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.13
            3.11
      - name: Free disk space for torch, Tunix and the GPU compiler
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Allow the user namespaces in which the tests simulate hosts and links
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      # The runner sets CONDA to a folder, and the Makefile expects the program.
      - run: make test-all CONDA="$CONDA/bin/conda"
