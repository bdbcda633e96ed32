# Checks every change. The slower checks are in nightly.yml.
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
      - uses: mamba-org/setup-micromamba@v2 # for actionlint
      # Some tests of the sandbox and of full disks need root. Ubuntu restricts the user namespaces that the
      # sandbox needs.
      - name: .ci/run
        run: |
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - name: Give the caches back to the runner's user, who saves them
        run: sudo chown -R "$USER" "$HOME/go" "$HOME/.cache"
