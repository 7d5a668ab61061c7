# shellcheck shell=sh
# The host's side of `shoal node reboot`. It follows `machines/common.sh`.
lock -n

# Another user may have rebooted the machine since the client looked at it.
if [ "$(cat /proc/sys/kernel/random/boot_id)" = "${boot_id?}" ]; then
    # The shutdown may end this script before systemctl returns.
    trap 'exit 0' HUP TERM
    control reboot
fi
