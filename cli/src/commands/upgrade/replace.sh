# shellcheck shell=sh
# The host's side of `shoal upgrade --to`. It follows `machines/common.sh`.
#
# Nothing changes until the client confirms the restart. After that, the script does not need the client: it keeps the
# new binary if the node comes back, and restores the old binary otherwise.
: "${digest?}" "${is_packaged?}" "${has_peers?}" "${seconds?}" "${undo?}"

# How long the new daemon must keep running after it has caught up.
trial_seconds=2

# OpenSSL uses the processor's SHA instructions, and sha256sum often does not.
sum() {
    if command -v openssl >/dev/null; then openssl dgst -sha256 -r; else sha256sum; fi | cut -d ' ' -f 1
}

main_pid() {
    systemctl show --property MainPID --value shoal.service </dev/null
}

# This compares the contents, because dpkg replaces the file after the daemon has started.
runs_installed_binary() {
    [ "$(sum 2>/dev/null <"/proc/$1/exe")" = "$(sum <"$binary")" ]
}

# Like `tell`, but the client may be gone.
report() {
    (tell "$@") 2>/dev/null || true
}

# Copies a file atomically. Usage: overwrite SOURCE TARGET
overwrite() {
    cp -p "$1" "$2.shoal-new" && sync "$2.shoal-new" && mv "$2.shoal-new" "$2"
}

# Replaces a small file until the upgrade fails. The paths have no special characters. Usage: swap NAME TARGET
swap() {
    [ -e "$work/$1" ] || return 0
    cp -p "$2" "$work/$1.old"
    on_failure "overwrite \"\$work/$1.old\" $2"
    overwrite "$work/$1" "$2"
}

stage_package() {
    receive "$work/shoal.deb"
    dpkg-deb --extract "$work/shoal.deb" "$work/files"
    mv "$work/files/usr/bin/shoal" "$work/new"
    mv "$work/files$unit_path" "$work/unit"
    findings=$(install_package --simulate 2>&1) || fail "$findings"
}

install_package() {
    apt_get install --reinstall --allow-downgrades "$@" "$work/shoal.deb"
}

# Prepares the files of the new release for a host without the package. A unit that the user has edited is kept.
stage_host_files() {
    host_files=$("$work/new" system host-files </dev/null)
    eval "$("$work/old" system host-files </dev/null 2>/dev/null)"
    old_unit_digest=$(printf '%s' "${unit-}" | sum)
    eval "$host_files"

    case $(sum 2>/dev/null <"$unit_path") in
        "$old_unit_digest" | "$(printf '%s' "$unit" | sum)")
            printf '%s' "$unit" >"$work/unit"
            printf '%s' "${docker_socket?}" >"$work/docker-socket"
            chmod 755 "$work/docker-socket"
            ;;
        *) tell warning "shoal.service was written or edited by hand, so it is not updated" ;;
    esac
}

# Prints the oldest format and release that the new binary runs next to. The socket keeps it from asking the node.
previous_release() {
    "$work/new" --socket "$work/none" version --format '{{.Client.PreviousFormat}} {{.Client.PreviousVersion}}' \
        </dev/null 2>/dev/null | head -n 1
}

# A node that reaches no peer agrees with itself. The old binary is the client, because it is known to work.
has_caught_up() {
    status=$(timeout 20 "$work/old" status --json --wait 0 </dev/null 2>/dev/null) || return 1
    ! $has_peers || [ "$(printf '%s\n' "$status" | grep -c '"state": "alive"')" -gt 1 ]
}

# Waits until the daemon has caught up with the cluster. Fails as soon as it exits.
wait_for_node() {
    pid=$(main_pid)
    trial_end=''
    while [ -e "/proc/$pid/exe" ]; do
        now=$(date +%s)
        if [ -n "$trial_end" ]; then
            [ "$now" -le "$trial_end" ] || return 0
        elif has_caught_up; then
            runs_installed_binary "$pid" || fail "shoal.service does not run $binary."
            trial_end=$(($(date +%s) + trial_seconds))
        elif [ "$now" -ge "$deadline" ]; then
            fail "The node did not catch up with the cluster within $seconds s."
        fi
        sleep 0.2
    done
    fail "The daemon has exited."
}

# Usage: start_node start|restart
start_node() {
    deadline=$(($(date +%s) + seconds))
    timeout "$seconds" systemctl "$1" shoal.service </dev/null >&2 9<&- || fail "The daemon did not start."
    wait_for_node
}

# The other nodes replace this node's tasks after a few seconds, so the old daemon starts before anything is explained.
roll_back() {
    failed_at=$(($(date +%s) + 1))
    mv "$work/spare" "$binary" || return 1
    eval "$undo"
    control daemon-reload

    failed_pid=$(main_pid)
    control restart --no-block shoal.service
    for _ in $(seq 50); do
        [ -e "/proc/$failed_pid/exe" ] || break
        sleep 0.1
    done
    [ ! -e "/proc/$failed_pid/exe" ] || kill -KILL "$failed_pid"

    report step Restoring the old binary
    journalctl --quiet --no-pager --output cat --since "@$started_at" --until "@$failed_at" --unit shoal.service \
        </dev/null 2>/dev/null | tail -n 30 >&2
    # A timeout that was too short for the new daemon must not fail the old daemon too.
    seconds=$((seconds + 60))
    (start_node start)
}

finish() {
    set +e
    if $is_on_trial; then
        if roll_back; then
            echo "The node runs its old binary again." >&2
        else
            echo "The node did not recover with its old binary either: see \`systemctl status shoal\` there." >&2
        fi
        logger --tag shoal-upgrade --file "$work/log" 2>/dev/null
        cat "$work/log" >&3
    fi
    # If the old binary could not be put back, this directory has its only copy.
    if ! $is_on_trial || [ ! -e "$work/spare" ]; then rm -rf "$work"; fi
}

lock -w "$seconds"
binary=$(realpath "$(command -v shoal)")
# This directory is on the binary's file system, so that a rollback is a rename. It also marks an unfinished upgrade.
work=$(dirname "$binary")/.shoal-upgrade
if $is_packaged; then unit_path=/lib/systemd/system/shoal.service; else unit_path=/etc/systemd/system/shoal.service; fi

pid=$(main_pid)
[ "$pid" != 0 ] || fail "shoal.service is not running."
if is_absent "$work" && runs_installed_binary "$pid" && [ "$(sum <"$binary")" = "$digest" ]; then
    tell unchanged
    exit
fi

is_on_trial=false
trap finish EXIT
trap 'exit 1' HUP INT TERM PIPE
rm -rf "$work"
mkdir "$work"
if runs_installed_binary "$pid"; then ln "$binary" "$work/old"; else cp "/proc/$pid/exe" "$work/old"; fi
ln "$work/old" "$work/spare"

tell step Copying the package
if $is_packaged; then stage_package; else receive "$work/new"; fi

tell step Checking the new binary
[ "$(sum <"$work/new")" = "$digest" ] || fail "The binary was damaged on its way."
check_binary "$work/new"
if ! $is_packaged; then stage_host_files; fi
ask restart "$(previous_release)" || exit 1

# Writing to a closed connection would make commands fail.
trap : HUP INT TERM PIPE
exec 3>&2 2>"$work/log"
started_at=$(date +%s)
is_on_trial=true

report step Restarting the daemon
swap unit "$unit_path"
swap docker-socket /usr/local/libexec/shoal/docker-socket
if ! $is_packaged; then configure_network_managers; fi
control daemon-reload
mv "$work/new" "$binary"
start_node restart

# apt has no way back to the old package, so it gets the new package only after the binary and the unit have worked.
if $is_packaged; then
    report step Installing the package
    # This keeps the package's script from restarting the daemon again.
    export SHOAL_IS_UPGRADED=true
    install_package
    start_node start
fi

sync "$(dirname "$binary")"
is_on_trial=false
warning=$(enable_access_keys)
[ -z "$warning" ] || report warning "$warning"
rm -rf "$work"
report upgraded "$("$binary" --version </dev/null)"
