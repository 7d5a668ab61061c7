# shellcheck shell=sh
# Describes a machine without changing it, and then connects the client to its node. It follows `common.sh`.

# An upgrade continues without its client, so the node may be restarting.
if ! flock -n /usr/local true; then
    tell busy
    lock -w 900
    exec 9<&-
fi

binary=$(command -v shoal) || fail "shoal is not installed on this host."
tell architecture "$(uname -m)"
tell boot "$(cat /proc/sys/kernel/random/boot_id)"

if dpkg-query --listfiles shoal 2>/dev/null | grep -qxF "$(realpath "$binary")"; then tell packaged; fi
if control is-active --quiet shoal.service 2>/dev/null; then tell active; fi
if control is-enabled --quiet shoal.service 2>/dev/null; then tell enabled; fi

# Debian and Ubuntu create the first file, and SUSE creates the second. Red Hat has a program instead.
if [ -e /run/reboot-required ] || [ -e /run/reboot-needed ]; then
    tell reboot-required
elif command -v needs-restarting >/dev/null && ! needs-restarting -r </dev/null >/dev/null 2>&1; then
    tell reboot-required
fi

exec shoal system dial-stdio --multiplex
