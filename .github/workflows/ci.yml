# Checks every change. The release workflow calls this one too.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # from v1.0.0 on, the contract is checked against the last release
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache-dependency-path: "**/go.sum"
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - uses: mamba-org/setup-micromamba@v2 # for MinIO and other tools
      # The tests of Slurm, network namespaces and full disks need root. Ubuntu restricts the user
      # namespaces that the sandbox needs.
      - name: .ci/run
        run: |
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - name: Give the caches back to the runner's user, who saves them
        run: sudo chown -R "$USER" "$HOME/go" "$HOME/.cache"

  python:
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

  macos:
    runs-on: macos-15
    continue-on-error: ${{ github.ref_type == 'tag' }} # a release has no program for macOS
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
      # With CI set, a test fails if one of the tools from .ci/install is missing. -run adds the slow tests.
      - run: env -u CI go test -run . -timeout 40m ./...
