# shellcheck shell=sh
# The host's side of `shoal node add`. It runs as root, installs the parts that are missing, and then connects the
# client to the node. Standard input and output belong to the client.
#
# When the script exits for any reason, including a lost connection, it undoes its changes unless the node is in a
# cluster. It never replaces or removes a file that existed before.
set -eu
: "${unit?}" "${docker_socket?}" "${docker_ssh?}" "${socket?}" "${pool?}" "${skip_checks?}"
export PATH="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:$PATH"
umask 022
cd /

# The commands that undo the changes so far, newest first.
undo=''
was_started=false

tell() {
    printf 'shoal-ssh: %s\n' "$*"
}

fail() {
    printf '%s\n' "$*" >&2
    exit 1
}

on_failure() {
    undo="$1 || is_clean=false; $undo"
}

is_absent() {
    [ ! -e "$1" ] && [ ! -L "$1" ]
}

node_state() {
    shoal system state </dev/null 2>/dev/null
}

control() {
    systemctl "$@" </dev/null >&2 9<&-
}

finish() {
    trap '' HUP INT TERM PIPE
    set +e
    [ -n "$undo" ] || return 0

    if $was_started; then
        case $(node_state) in
            active | pending | locked | error) return 0 ;;
        esac
        # A node that has just joined may be too busy to respond.
        if ! $had_identity && [ -e "$data/identity" ]; then return 0; fi
    fi

    # The output is collected, because writing to a closed connection would make the commands fail.
    if output=$(is_clean=true; eval "$undo" 2>&1; $is_clean); then
        echo "All changes to the host were undone." >&2
    else
        printf 'Some changes to the host could not be undone:\n%s\n' "$output" >&2
    fi
}

# This function and the next get only fixed paths without special characters.
make_directory() {
    [ ! -d "$1" ] || return 0
    make_directory "$(dirname "$1")"
    mkdir "$1"
    on_failure "rmdir $1"
}

# Usage: put PATH MODE CONTENTS
put() {
    is_absent "$1" || return 0
    make_directory "$(dirname "$1")"
    on_failure "rm -f $1"
    printf '%s' "$3" >"$1"
    chmod "$2" "$1"
}

# Exports the service's settings. The file has systemd's syntax, so the shell must not execute it.
read_settings() {
    [ -r /etc/default/shoal ] || return 0
    while read -r line || [ -n "$line" ]; do
        name=${line%%=*}
        value=${line#*=}
        case $value in
            \"*\" | \'*\') value=${value#?} && value=${value%?} ;;
        esac
        case $name in
            *[!A-Z_]*) ;;
            SHOAL_*) export "$name=$value" ;;
        esac
    done </etc/default/shoal
}

copy_binary() {
    tell step Copying the binary
    is_absent /usr/local/bin/shoal || fail "/usr/local/bin/shoal exists, but is not executable: remove it."
    make_directory /usr/local/bin
    partial=/usr/local/bin/.shoal.partial
    on_failure "rm -f $partial"

    tell send "$(uname -m)"
    read -r bytes
    head -c "$bytes" >$partial
    [ "$(wc -c <$partial)" -eq "$bytes" ] || fail "The transfer is incomplete."

    chmod 755 $partial
    $partial up --help </dev/null >/dev/null ||
        fail "The binary cannot run a node on this host ($(uname -m)): pass a suitable build with --binary."
    $partial system --help </dev/null >/dev/null 2>&1 ||
        fail "The binary does not support SSH clients: pass a newer build with --binary."
    sync $partial
    on_failure "rm -f /usr/local/bin/shoal"
    mv $partial /usr/local/bin/shoal
}

check_host() {
    tell step Checking the host
    findings=$(env ${pool:+"SHOAL_ADDRESS_POOL=$pool"} shoal doctor </dev/null 2>&1) || fail "$findings
Fix these problems, or ignore them with --skip-checks."
}

install_service() {
    tell step Installing the service
    if ! control cat shoal.service 2>/dev/null; then
        put /usr/local/libexec/shoal/docker-socket 755 "$docker_socket"
        on_failure "/usr/local/libexec/shoal/docker-socket unlink"
        on_failure "control daemon-reload"
        put /etc/systemd/system/shoal.service 644 "$unit"
        control daemon-reload
    fi

    if ! control is-enabled --quiet shoal.service; then
        control enable --quiet shoal.service
        on_failure "control disable --quiet shoal.service"
    fi
}

# shellcheck disable=SC2016 # The variables are expanded when the changes are undone.
start_service() {
    tell step Starting the service
    socket_directory=$(dirname "$SHOAL_SOCKET")
    if is_absent "$data"; then on_failure 'rm -rf --one-file-system -- "$data"'; fi
    if is_absent "$socket_directory"; then on_failure 'rm -rf --one-file-system -- "$socket_directory"'; fi
    if ! control is-active --quiet shoal.service; then on_failure "control stop shoal.service"; fi

    was_started=true
    if control start shoal.service; then
        deadline=$(($(date +%s) + 30))
        while [ "$(date +%s)" -lt "$deadline" ]; do
            if node_state >/dev/null; then return 0; fi
            sleep 0.2
        done
    fi
    journalctl --quiet --no-pager --output cat --lines 10 --unit shoal.service </dev/null >&2 || true
    fail "The node does not respond at $SHOAL_SOCKET."
}

trap finish EXIT
trap 'exit 1' HUP INT TERM PIPE
tell hello

[ "$(uname -s)" = Linux ] || fail "A node needs Linux, but this host runs $(uname -s)."
# Locking a directory leaves no file behind.
exec 9</usr/local
flock -n 9 || fail "Another \`shoal node add\` is running on this host: wait until it has finished."

read_settings
service_socket=${SHOAL_SOCKET:-/run/shoal/shoal.sock}
export SHOAL_SOCKET="${socket:-$service_socket}"
data=${SHOAL_DATA_DIR:-/var/lib/shoal}
if is_absent "$data/identity"; then had_identity=false; else had_identity=true; fi
tell socket "$SHOAL_SOCKET"

state=$(node_state) || state=stopped
if [ "$state" = stopped ]; then
    [ -d /run/systemd/system ] ||
        fail "This host does not run systemd: install shoal, start \`shoal up --engine\`, and run this command again."
    [ "$SHOAL_SOCKET" = "$service_socket" ] ||
        fail "No node listens at $SHOAL_SOCKET: set SHOAL_SOCKET in /etc/default/shoal, or leave out the path."

    command -v shoal >/dev/null || copy_binary
    shoal system --help </dev/null >/dev/null 2>&1 ||
        fail "This version of $(command -v shoal) does not support SSH clients: upgrade it."
fi

case $state in
    stopped | inactive) $skip_checks || check_host ;;
esac
if [ "$state" = stopped ]; then
    install_service
    command -v docker >/dev/null || put /usr/local/bin/docker 755 "$docker_ssh"
    start_service
fi

shoal system dial-stdio --multiplex
