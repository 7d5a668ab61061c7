#!/bin/sh
# Runs restic. The file `fault` next to this script can make it fail, date its backups next year, or damage, stall or
# truncate the transfer of an archive. `strict` makes an unreadable snapshot fail the whole list, as in restic 0.20.
folder=$(dirname "$0")
stall() {
    head -c 1000000
    : > "$folder/stalled"
    while [ -s "$folder/fault" ]; do sleep 0.1; done
    cat
}

# restic 0.17 and later would list only the snapshots of that host.
[ -z "${RESTIC_HOST:-}" ] || exit 1

case "$(cat "$folder/fault" 2> /dev/null) $*" in
    refuse*) exit 1 ;;
    strict*' --json '*' snapshots'*)
        { errors=$(real-restic "$@" 2>&1 >&3); } 3>&1 || exit
        case $errors in *Ignoring* | *'could not load'*) echo "$errors" >&2 && exit 1 ;; esac
        ;;
    damage*' dump '*/archive.tar) exit 1 ;;
    future*' backup '*) exec real-restic "$@" --time "$(date --date '1 year' '+%F %T')" ;;
    truncate*' backup '*/archive.tar*) head -c 1000000 | real-restic "$@" ;;
    stall*' backup '*/archive.tar*) stall | real-restic "$@" ;;
    stall*' dump '*/archive.tar) real-restic "$@" | stall ;;
    *) exec real-restic "$@" ;;
esac
