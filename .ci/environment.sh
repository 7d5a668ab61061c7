# shellcheck shell=bash
# The settings that `.ci/run` and `.ci/nightly` share.

# shellcheck source=scripts/packages.sh
. scripts/packages.sh

# A skipped test is a failure.
export CI=1
# Build results are kept for the next run on this machine.
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/shoal-ci}")
export CARGO_TARGET_DIR

step() { printf '\n==> %s (%ss)\n' "$*" "$SECONDS"; }

# Prints a filter for each group of tests that only the nightly run includes.
long_tests() {
    # These tests take a minute or more.
    printf '%s\n' programs::ansible fenced_service_runs_on_majority_only later_duplicate_node_runs_nothing
    printf '%s\n' five_nodes_upgrade_and_reboot dns_01_survives_a_kill_after_each_step
    # `.ci/simulations` runs all cases of these tests, with optimisation.
    echo _despite_failures
    # Most repetitions of the engine tests on a manager and on a worker.
    echo nightly_on_
    # Mixed clusters with all releases but the last.
    released_commits | sed '$d; s|^|upgrade/|'
}

require_everything() {
    if ! has_privileges || ! command -v micromamba >/dev/null; then
        echo "CI skips no test, so it needs micromamba, and root with the right to create namespaces and containers." >&2
        exit 1
    fi
}
