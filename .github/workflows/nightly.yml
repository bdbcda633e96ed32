# Runs the checks that are too slow for every change: each night, on request, and before a release.
name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  # These are the targets of `make check`, except lint and proto, which .ci/run covers.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        target: [long, clients, race, nocgo, macos, large, upgrade, vm, python]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # `make upgrade` starts from the last release
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false # the job runs as root, so the runner's user could not save its files
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - uses: mamba-org/setup-micromamba@v2 # for MinIO and other tools
      # The tests of Slurm, network namespaces and full disks need root. Ubuntu restricts the user
      # namespaces that the sandbox needs.
      - name: make ${{ matrix.target }}
        run: |
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" sh -c '.ci/install all && make ${{ matrix.target }}'

  python-versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - uses: mamba-org/setup-micromamba@v2 # for the other Pythons and the compiler
      - run: make pythons notebook wheel

  macos-tests:
    runs-on: macos-15
    continue-on-error: ${{ github.ref_type == 'tag' }} # a release has no binary for macOS
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
      # With CI set, a test would fail if one of the tools from .ci/install is missing.
      - run: env -u CI LONG_TESTS=1 go test -short -timeout 60m ./...
