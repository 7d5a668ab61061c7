name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The released versions are built from the history.
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/in-debian .ci/run
