#!/bin/sh
# Runs the real restic on one host of the promise test. This script is in the host's directory `bin`.
folder=$(dirname "$0")
PATH=${PATH#*:}

cheapen_key() {
    printf %s "$1" | /usr/bin/python3 "$folder/cheapen_key.py" "$RESTIC_REPOSITORY"
}

case " $* " in
    *' init '*) restic "$@" && cheapen_key "$RESTIC_PASSWORD" ;;
    *' key add '*)
        password=$(cat)
        printf %s "$password" | restic "$@" && cheapen_key "$password"
        ;;
    *' backup '*)
        # libfaketime has no effect on Go programs, so restic gets the host's time as an argument.
        exec restic "$@" --time "$(date --date "$(cat "$folder/../clock") seconds" '+%F %T.%N')"
        ;;
    *) exec restic "$@" ;;
esac
