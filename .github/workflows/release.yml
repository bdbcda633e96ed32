# Builds and publishes a release from a tag such as v0.1.0.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the code has the tag's version
        run: |
          grep -qxF "const Version = \"${GITHUB_REF_NAME#v}\"" internal/client/cli/cmd_version.go ||
            { echo "::error::Version in the code differs from the tag $GITHUB_REF_NAME"; exit 1; }

  ci:
    needs: version
    uses: ./.github/workflows/ci.yml

  nightly:
    needs: version
    uses: ./.github/workflows/nightly.yml

  release:
    needs: [ci, nightly]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false # a release is built from source alone
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - uses: mamba-org/setup-micromamba@v2 # for the compilers
      - name: Install the emulator that runs the binary for arm64
        run: sudo apt-get update && sudo apt-get install -y qemu-user
      - run: make release
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: >
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "Millrace ${GITHUB_REF_NAME#v}"
          --notes-file CHANGELOG.md --prerelease=${{ contains(github.ref_name, '-') }}
