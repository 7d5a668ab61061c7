name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "parts=$(.ci/nightly --list | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  part:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 350 # GitHub ends a job after six hours.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The previous release is built from the history.
      - uses: mamba-org/setup-micromamba@v2

      # A cache for each job would exceed GitHub's 10 GB, so the jobs use the newest caches of ci.yml and save nothing.
      - uses: actions/cache/restore@v4
        with:
          path: |
            ~/.cache/shoal-ci
            ~/.cache/shoal-crates
          key: tests-
          restore-keys: tests-
      - uses: actions/cache/restore@v4
        with:
          path: |
            ~/.cache/shoal-ci
            ~/.cache/shoal-crates
          key: simulations-
          restore-keys: simulations-

      - run: .ci/in-debian .ci/nightly "$PART"
        env:
          PART: ${{ matrix.part }}

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/in-debian .ci/dependencies advisories
