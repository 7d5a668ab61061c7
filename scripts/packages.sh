# shellcheck shell=bash
# Functions that install Debian packages. The other scripts in this folder source this file.

# Runs a command as root, through sudo if necessary.
as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo "$@"
    else
        echo "This step needs root, and sudo is not installed. Run the script as root." >&2
        exit 1
    fi
}

# Installs the given packages, unless they are installed already.
install_packages() {
    if ! command -v apt-get >/dev/null; then
        echo "This system has no apt-get. Continuing on the assumption that these packages are installed: $*" >&2
        return
    fi

    local package missing=()
    for package in "$@"; do
        if [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" != installed ]; then
            missing+=("$package")
        fi
    done

    if [ "${#missing[@]}" -gt 0 ]; then
        echo "Installing ${missing[*]}" >&2
        as_root apt-get update -qq
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
    fi
}
