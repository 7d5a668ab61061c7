# shellcheck shell=sh
# The beginning of every script that the client runs as root on a host. Standard input and output belong to the client.
set -eu
: "${socket?}"
export PATH="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:$PATH"
umask 022
cd /

# The commands that undo the changes so far, newest first.
undo=''
# sshd can take hours to notice a lost client, and the script would hold its lock for that long.
silence_seconds=900

tell() {
    printf 'shoal-ssh: %s\n' "$*"
}

# Sends a question to the client, and succeeds if the answer is yes.
ask() {
    tell "$@"
    [ "$(timeout $silence_seconds head -c 1)" = y ]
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

control() {
    systemctl "$@" </dev/null >&2 9<&-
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

# Keeps the scripts of other clients out. The arguments go to flock. Locking a directory leaves no file behind.
lock() {
    exec 9</usr/local
    flock "$@" 9 || fail "Another \`shoal node add\` or \`shoal upgrade\` is running on this host: wait for it."
}

# Asks the client for a build of shoal, and writes it to the given path.
receive() {
    tell send "$(uname -m)"
    read -r bytes
    : >"$1"
    received=0
    while [ "$received" -lt "$bytes" ]; do
        chunk=$((bytes - received < 8000000 ? bytes - received : 8000000))
        received=$((received + chunk))
        timeout $silence_seconds head -c $chunk >>"$1"
        [ "$(wc -c <"$1")" -eq $received ] || fail "The transfer is incomplete."
    done
}

check_binary() {
    chmod 755 "$1"
    if ! timeout 120 "$1" --version </dev/null | grep -q '^shoal ' || ! "$1" up --help </dev/null >/dev/null; then
        fail "The binary cannot run a node on this host ($(uname -m)): pass a suitable build."
    fi
    sync "$1"
}

# Runs apt-get without questions, and without restarting or removing other software.
apt_get() {
    DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get -qq -o DPkg::Lock::Timeout=300 \
        -o APT::Get::Remove=false -o APT::Install-Recommends=false -o DPkg::Options::=--force-confold \
        "$@" </dev/null >&2 9<&-
}

# Tells the network managers to leave shoal's interfaces alone. A manager that is not running cannot be reloaded.
configure_network_managers() {
    if command -v networkctl >/dev/null && is_absent /etc/systemd/network/00-shoal.network; then
        put /etc/systemd/network/00-shoal.network 644 "${networkd_settings?}"
        networkctl reload </dev/null >/dev/null 2>&1 || true
    fi
    if command -v nmcli >/dev/null && is_absent /etc/NetworkManager/conf.d/80-shoal.conf; then
        put /etc/NetworkManager/conf.d/80-shoal.conf 644 "${network_manager_settings?}"
        nmcli general reload conf </dev/null >/dev/null 2>&1 || true
    fi
}

# Sets up sshd for `shoal access`, and prints a warning if that fails.
enable_access_keys() {
    reason=$(shoal system ssh-access enable </dev/null 2>&1 9<&-) ||
        printf 'access keys do not work on this host: %s' "$reason" | tr '\n' ' '
}

tell hello
read_settings
service_socket=${SHOAL_SOCKET:-/run/shoal/shoal.sock}
export SHOAL_SOCKET="${socket:-$service_socket}"
