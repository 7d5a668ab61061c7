#!/bin/sh
# Runs restic. The file `fault` next to this script can make it fail, date its backups next year, or damage, stall or
# truncate the transfer of an archive.
folder=$(dirname "$0")
stall() {
    head -c 1000000
    : > "$folder/stalled"
    while [ -s "$folder/fault" ]; do sleep 0.1; done
    cat
}

case "$(cat "$folder/fault" 2> /dev/null) $*" in
    refuse*) exit 1 ;;
    damage*' dump '*/archive.tar) exit 1 ;;
    future*' backup '*) exec real-restic "$@" --time "$(date --date '1 year' '+%F %T')" ;;
    truncate*' backup '*/archive.tar*) head -c 1000000 | real-restic "$@" ;;
    stall*' backup '*/archive.tar*) stall | real-restic "$@" ;;
    stall*' dump '*/archive.tar) real-restic "$@" | stall ;;
    *) exec real-restic "$@" ;;
esac
