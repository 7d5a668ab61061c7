# shellcheck shell=bash
# Functions that check this machine and install what is missing. The other scripts source this file.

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

# Adds the standard library of another platform to the installed Rust: install_rust_target TRIPLE
install_rust_target() {
    [ -d "$(rustc --print target-libdir --target "$1")" ] || rustup target add "$1" >&2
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

update_package_lists() {
    [ -n "${lists_updated:-}" ] || as_root apt-get update -qq
    lists_updated=true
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
        update_package_lists
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
    fi
}

can_be_root() {
    [ "$(id -u)" != 0 ] || return 0
    [ -n "${sudo_works=$(command -v sudo >/dev/null && sudo true && echo yes)}" ]
}

# Installs what a build needs. A user who cannot install packages may use any C compiler.
install_build_tools() {
    if ! command -v cc >/dev/null || can_be_root; then
        install_packages ca-certificates gcc libc6-dev
    fi
}

# Prints each privilege that real nodes need and this user cannot get.
missing_privileges() {
    if ! can_be_root; then
        echo "root, or the right to use sudo"
        return
    fi
    as_root unshare --net --mount true 2>/dev/null || echo "the right to create network and mount namespaces"
    as_root sh -c '[ -e /dev/net/tun ] || modprobe tun; true </dev/net/tun' 2>/dev/null || echo "the device /dev/net/tun"
}

has_privileges() {
    [ -z "${privileges_missing=$(missing_privileges)}" ]
}

# Runs a command that fills a directory, unless it has done so before: install_once DIRECTORY COMMAND...
install_once() {
    local directory=$1
    shift
    [ "$(cat "$directory/.installed-by" 2>/dev/null)" != "$*" ] || return 0

    echo "Installing $directory" >&2
    rm -rf "$directory"
    "$@"
    echo "$*" >"$directory/.installed-by"
}

# Installs packages from conda-forge into a directory: install_from_conda DIRECTORY PACKAGE=VERSION...
install_from_conda() {
    install_once "$1" micromamba create --yes --quiet --log-level error --channel conda-forge --prefix "$@"
}

# Unpacks packages of any architecture, without their dependencies: unpack_packages DIRECTORY ARCHITECTURE PACKAGE...
# It uses package lists of its own, so the machine needs no second architecture. With DEBIAN_SUITE, the packages come
# from that release of Debian instead of the machine's sources.
unpack_packages() (
    destination=$(realpath -m "$1")
    apt_state=$(mktemp -d)
    trap 'rm -r "$apt_state"' EXIT
    apt=(apt-get -qq -o "APT::Architecture=$2" -o "APT::Architectures=$2" -o "APT::Sandbox::User=$(id -un)"
        -o "Dir::State::Lists=$apt_state/lists" -o Dir::State::Status=/dev/null -o "Dir::Cache=$apt_state")
    shift 2

    if [ -n "${DEBIAN_SUITE:-}" ]; then
        keyring=/usr/share/keyrings/debian-archive-keyring.gpg
        echo "deb [signed-by=$keyring] http://deb.debian.org/debian $DEBIAN_SUITE main" >"$apt_state/sources.list"
        apt+=(-o "Dir::Etc::SourceList=$apt_state/sources.list" -o Dir::Etc::SourceParts=-)
    fi

    mkdir -p "$destination" "$apt_state/lists/partial"
    cd "$apt_state" || exit
    "${apt[@]}" update
    "${apt[@]}" download "$@"
    for deb in *.deb; do
        dpkg-deb --extract "$deb" "$destination"
    done
)

# Prints the name of each release, which is its short commit, oldest first.
released_commits() {
    awk '!/^#/ { print $2 }' releases.txt
}
