# shellcheck shell=bash
# The settings that `.ci/run` and `.ci/nightly` share.

# shellcheck source=scripts/packages.sh
. scripts/packages.sh

# A skipped test is a failure.
export CI=1
# This variable would make the tests run another binary.
unset SHOAL
# Build results are kept for the next run on this machine.
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/shoal-ci}")
export CARGO_TARGET_DIR

# A run builds each crate once, and incremental builds make that slower.
export CARGO_INCREMENTAL=0

step() { printf '\n==> %s (%ss)\n' "$*" "$SECONDS"; }

step_times=()

# Runs a command as a step, and remembers its duration: timed NAME COMMAND...
timed() {
    local name=$1 started=$SECONDS
    shift
    step "$name"
    "$@"
    step_times+=("$(printf '%6d s  %s' $((SECONDS - started)) "$name")")
}

# Prints the duration of each step that has passed, and of the whole script.
print_times() {
    printf '%s\n' '' "${step_times[@]}" "$(printf '%6d s  in total' "$SECONDS")"
}

# Exits unless all arguments after the first are words of the first: check_parts KNOWN PART...
check_parts() {
    local known=$1 part
    shift
    for part in "$@"; do
        if [[ $part == *' '* || " $known " != *" $part "* ]]; then
            echo "unknown part $part: expected one of $known" >&2
            exit 1
        fi
    done
}

# Prints a filter for each group of tests that only the nightly run includes.
long_tests() {
    grep --invert-match --extended-regexp '^(#|$)' .ci/long-tests
}

require_everything() {
    if ! has_privileges || ! command -v micromamba >/dev/null; then
        echo "CI skips no test, so it needs micromamba, and root with the right to create namespaces and containers." >&2
        exit 1
    fi
}
