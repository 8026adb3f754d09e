name: test-all

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        target: [test-all, test-weekly]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Free disk space for torch, Tunix and the GPU compiler
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Allow the user namespaces in which the tests simulate hosts and links
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install Slurm, MPI, and what NAT and unusual hosts need
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends slurmctld slurmd slurm-client munge openmpi-bin iproute2 nftables qemu-user bindfs fuse3 openssh-server
      # Slurm needs root. The runner sets CONDA to a folder, and the Makefile expects the program.
      - run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" make ${{ matrix.target }} CONDA="$CONDA/bin/conda"
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.target }}
          path: .test-all
          include-hidden-files: true
