# shellcheck shell=sh
# Raises the failover delay for as long as `shoal upgrade --to` is connected. It follows `machines/common.sh`.
#
# This runs on a manager instead of the client, so that the old value also returns if the client is killed.
: "${seconds?}" "${silence_seconds?}"

# Usage: delay [DURATION]. Prints the failover delay afterwards.
delay() {
    timeout 20 shoal failover delay "$@" </dev/null 2>/dev/null 9<&-
}

are_all_up() {
    members=$(timeout 20 shoal status --json --wait 0 </dev/null 2>/dev/null 9<&- | grep '"state": ')
    printf '%s\n' "$members" | grep -q '"alive"' && ! printf '%s\n' "$members" | grep -Eq '"(suspect|down)"'
}

restore() {
    set +e
    # A client that is lost may just have restarted a node, which the other nodes have not noticed yet.
    $is_done || sleep 5
    deadline=$(($(date +%s) + seconds))
    until are_all_up || [ "$(date +%s)" -ge "$deadline" ]; do sleep 0.5; done

    # This manager's own daemon may be restarting. A value that an operator has set in the meantime stays.
    deadline=$(($(date +%s) + silence_seconds))
    until now=$(delay) && { [ "$now" != "${seconds}s" ] || delay "$before" >/dev/null; }; do
        [ "$(date +%s)" -lt "$deadline" ] || exit 1
        sleep 1
    done
    (tell restored) 2>/dev/null
}

# The script of an earlier client may not have restored the old value yet. `replace.sh` locks another directory.
exec 9</run
flock -w $((2 * seconds)) 9 || fail "Another \`shoal upgrade\` is running."

before=$(delay) || fail "The manager does not support a failover delay."
if [ "${before%s}" -ge "$seconds" ]; then
    tell sufficient
    exit
fi

is_done=false
trap restore EXIT
trap 'exit 1' HUP INT TERM PIPE
delay "${seconds}s" >/dev/null || fail "The manager did not accept the change."

# The client sends `y` before each restart, and `n` at the end.
while true; do
    tell raised "$before"
    case $(timeout "$silence_seconds" head -c 1) in
        y) ;;
        n) is_done=true && exit ;;
        *) exit 1 ;;
    esac
done
