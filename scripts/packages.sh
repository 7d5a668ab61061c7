# shellcheck shell=bash
# Functions that check for Rust and install Debian packages. The other scripts in this folder source this file.

# After a plain `su`, these directories are not on the path, and dpkg and shoal would not find their helper programs.
export PATH="$PATH:/usr/sbin:/sbin"

# Exits with advice unless the installed Rust can build shoal.
require_rust() {
    local needed found
    needed=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)

    if ! found=$(cargo --version 2>/dev/null | cut -d ' ' -f 2); then
        echo "shoal needs Rust $needed or newer, but cargo is missing. Install Rust from https://rustup.rs." >&2
        if [ -n "${SUDO_USER:-}" ]; then
            echo "If $SUDO_USER has Rust, run this script without sudo. It calls sudo for the steps that need root." >&2
        fi
        exit 1
    fi

    if ! printf '%s\n' "$needed" "$found" | sort --version-sort --check=quiet; then
        echo "shoal needs Rust $needed or newer, but this machine has $found. Run \`rustup update\`, or install Rust" \
            "from https://rustup.rs." >&2
        exit 1
    fi
}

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
