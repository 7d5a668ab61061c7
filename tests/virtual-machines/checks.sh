# shellcheck shell=bash
# The helpers that the host and the guests share.
set -Eeuo pipefail
trap 'echo "FAILED on $HOSTNAME in line $LINENO of ${BASH_SOURCE[0]}" >&2' ERR

# No registry listens at this address.
export image=127.0.0.1:9/tiny:1

step() {
    echo "  $*"
}

# Waits until a command prints a text: prints TEXT COMMAND...
prints() {
    local text=$1 deadline=$((SECONDS + 900)) output
    shift
    while [ $SECONDS -lt $deadline ]; do
        output=$("$@" 2>&1 || true)
        [[ $output != *"$text"* ]] || return 0
        sleep 3
    done
    echo "'$*' printed '$output' instead of '$text'" >&2
    return 1
}

same() {
    [ "$1" != "$2" ] || return 0
    echo "expected '$2', but found '$1'" >&2
    return 1
}

# `set -e` ignores a command that starts with `!`.
fails() {
    if "$@"; then
        echo "'$*' should have failed" >&2
        return 1
    fi
}
