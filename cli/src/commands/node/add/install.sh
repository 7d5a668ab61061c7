# shellcheck shell=sh
# The host's side of `shoal node add`. It runs as root, installs the parts that are missing, and then connects the
# client to the node. It follows `machines/common.sh`.
#
# When the script exits for any reason, including a lost connection, it undoes its changes unless the node is in a
# cluster. It never replaces or removes a file that existed before.
: "${unit?}" "${docker_socket?}" "${docker_ssh?}" "${pool?}" "${skip_checks?}" "${fix_firewall?}"
: "${service_socket?}" "${undo?}"

# The changes that are not undone, because other programs may rely on them by then.
kept=''
was_started=false

node_state() {
    shoal system state </dev/null 2>/dev/null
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
        echo "${kept}All ${kept:+other }changes to the host were undone." >&2
    else
        printf 'Some changes to the host could not be undone:\n%s\n' "$output" >&2
    fi
}

copy_binary() {
    tell step Copying the binary
    is_absent /usr/local/bin/shoal || fail "/usr/local/bin/shoal exists, but is not executable: remove it."
    make_directory /usr/local/bin
    partial=/usr/local/bin/.shoal.partial
    on_failure "rm -f $partial"

    receive $partial
    check_binary $partial
    on_failure "rm -f /usr/local/bin/shoal"
    mv $partial /usr/local/bin/shoal
}

install_package() {
    if command -v apt-get >/dev/null; then
        # A new machine has no package lists, or outdated lists.
        apt_get install "$1" 2>/dev/null || { apt_get update; apt_get install "$1"; }
    elif command -v dnf >/dev/null; then
        dnf --quiet --assumeyes install "$1"
    elif command -v zypper >/dev/null; then
        zypper --quiet --non-interactive install "$1"
    else
        return 1
    fi
}

# Usage: require PROGRAM PACKAGE
require() {
    if command -v "$1" >/dev/null; then return 0; fi
    tell step Installing "$2"
    if report=$(install_package "$2" </dev/null 2>&1 9<&-); then
        kept="${kept}The package $2 stays installed. "
    elif $skip_checks; then
        tell warning "the package $2 is missing, and could not be installed"
    else
        fail "$report
A node needs the program $1. Install the package $2, and run this command again."
    fi
}

check_host() {
    tell step Checking the host
    if $fix_firewall; then
        option=--fix-firewall
        kept="${kept}New firewall rules stay in place. "
    else
        option=''
    fi

    if ! findings=$(env ${pool:+"SHOAL_ADDRESS_POOL=$pool"} shoal doctor ${option:+"$option"} </dev/null 2>&1); then
        $skip_checks || fail "$findings
Fix these problems, or ignore them with --skip-checks. To have firewall commands run for you, pass --fix-firewall."
    fi
    if $fix_firewall; then
        printf '%s\n' "$findings" | while read -r line; do tell note "$line"; done
    fi
}

install_service() {
    tell step Installing the service
    if ! control cat shoal.service 2>/dev/null; then
        put /usr/local/libexec/shoal/docker-socket 755 "$docker_socket"
        on_failure "/usr/local/libexec/shoal/docker-socket unlink"
        on_failure "control daemon-reload"
        put /etc/systemd/system/shoal.service 644 "$unit"
        control daemon-reload
        configure_network_managers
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
    if timeout 900 systemctl start shoal.service </dev/null >&2 9<&-; then
        deadline=$(($(date +%s) + 120))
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

[ "$(uname -s)" = Linux ] || fail "A node needs Linux, but this host runs $(uname -s)."
lock -n

data=${SHOAL_DATA_DIR:-/var/lib/shoal}
if is_absent "$data/identity"; then had_identity=false; else had_identity=true; fi
tell socket "$SHOAL_SOCKET"

state=$(node_state) || state=stopped
if [ "$state" = stopped ]; then
    [ -d /run/systemd/system ] ||
        fail "This host does not run systemd: install shoal, start \`shoal up --engine\`, and run this command again."
    [ "$SHOAL_SOCKET" = "$service_socket" ] ||
        fail "No node listens at $SHOAL_SOCKET: set SHOAL_SOCKET in /etc/default/shoal, or leave out the path."

    require nft nftables
    require tar tar
    command -v shoal >/dev/null || copy_binary
fi

case $state in
    stopped | inactive) if $fix_firewall || ! $skip_checks; then check_host; fi ;;
esac
if [ "$state" = stopped ]; then
    install_service
    command -v docker >/dev/null || put /usr/local/bin/docker 755 "$docker_ssh"
    start_service
fi

shoal system dial-stdio --multiplex

if [ "$(node_state)" = active ]; then
    warning=$(enable_access_keys)
    [ -z "$warning" ] || tell warning "$warning" >&2
fi
