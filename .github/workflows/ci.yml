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
        part: [lint, tests, promises, simulations]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The previous release is built from the history.
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/shoal-ci
            ~/.cache/shoal-crates
          key: ${{ matrix.part }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'releases.txt', 'scripts/install-test-tools') }}
      - run: .ci/in-debian .ci/run "$PART"
        env:
          PART: ${{ matrix.part }}
          CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
      # The container has written its files as root.
      - run: sudo chown --recursive "$USER" ~/.cache/shoal-ci ~/.cache/shoal-crates
