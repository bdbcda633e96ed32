# Builds and publishes a release from a tag such as v0.1.0.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  release:
    needs: ci
    runs-on: ubuntu-22.04 # the program needs the C library of its build machine, or a newer one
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
      - name: Install the compiler for arm64
        run: sudo apt-get update && sudo apt-get install -y g++-aarch64-linux-gnu
      - run: make release
      - name: Check that the program has the tag's version, and answers a query
        run: |
          name=millrace-${GITHUB_REF_NAME#v}-linux-amd64
          [ -e "dist/$name.tar.gz" ] || { echo "::error::Version in the code differs from the tag $GITHUB_REF_NAME"; exit 1; }
          tar -xzf "dist/$name.tar.gz" -C "$RUNNER_TEMP"
          "$RUNNER_TEMP/$name/millrace" run --sql 'SELECT count(*) FROM input' 'examples/weather/*.csv' | grep -x 1461
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "Millrace ${GITHUB_REF_NAME#v}" --notes-file CHANGELOG.md
