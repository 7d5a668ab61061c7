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
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The previous release is built from the history.
      - uses: mamba-org/setup-micromamba@v2

      # nightly.yml restores the same paths by the prefix of these keys.
      - id: cache
        uses: actions/cache/restore@v4
        with:
          path: |
            ~/.cache/shoal-ci
            ~/.cache/shoal-crates
          key: ${{ matrix.part }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'releases.txt', 'scripts/install-test-tools') }}
          restore-keys: ${{ matrix.part }}-

      # The step has the time limit, not the job, so that the cache is also saved after a timeout.
      - id: run
        run: .ci/in-debian .ci/run "$PART"
        timeout-minutes: 150
        env:
          PART: ${{ matrix.part }}
          CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}

      # Only the main branch saves caches, because the caches of pull requests would evict them. The container has
      # written its files as root.
      - id: trim
        if: ${{ !cancelled() && github.event_name == 'push' && steps.run.outcome != 'skipped' && steps.cache.outputs.cache-hit != 'true' }}
        run: |
          .ci/in-debian .ci/trim-cache
          sudo chown --recursive "$USER" ~/.cache/shoal-ci ~/.cache/shoal-crates

      # A cache cannot be overwritten, and a failed run may have left it incomplete. It therefore gets another key.
      - if: ${{ !cancelled() && steps.trim.outcome == 'success' }}
        uses: actions/cache/save@v4
        with:
          path: |
            ~/.cache/shoal-ci
            ~/.cache/shoal-crates
          key: ${{ steps.cache.outputs.cache-primary-key }}${{ steps.run.outcome != 'success' && '-failed' || '' }}
