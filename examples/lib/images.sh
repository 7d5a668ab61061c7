# shellcheck shell=bash
# Builds the images of an example from Debian packages, without Docker or a registry.
#
# A script sources this file, calls begin_archive, then create_root and add_image for each image, and finally
# finish_archive. Needs Debian 12 or later, and jq. Downloads and archives are cached in
# ${CARGO_TARGET_DIR:-target}/examples.

# Dependencies that the examples never use: Perl, locales and PostgreSQL's JIT compiler.
unused='^(perl|libperl|locales|libc-l10n|libllvm|libz3)'

# Starts the archive of the example $1, and sets $work to a temporary directory. The other arguments are the files that
# the images depend on. If those have not changed since the last build, prints the cached archive and exits.
begin_archive() {
    local inputs
    example=$1
    umask 022
    inputs=$(cat "${BASH_SOURCE[0]}" "${@:2}" /etc/os-release | sha256sum | cut -c 1-12)
    cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
    cache=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}/examples")
    archive=$cache/$example-$inputs.tar

    # The examples share their downloads, so only one of them is built at a time.
    mkdir -p "$cache"/{debs,lists}/partial
    if [ ! -f "$archive" ]; then
        exec 9> "$cache/lock"
        flock 9
    fi
    if [ -f "$archive" ]; then
        echo "$archive"
        exit
    fi

    work=$(mktemp -d "$cache/work.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$work/archive" "$work/empty/partial"

    # With an empty status file, apt selects every dependency, whether or not this machine has it installed.
    touch "$work/status"
    apt_options=(
        -qq -o APT::Install-Recommends=false -o APT::Sandbox::User="$(id -un)" -o Debug::NoLocking=true
        -o Dir::State::status="$work/status" -o Dir::State::lists="$cache/lists"
        -o Dir::Cache::pkgcache="$work/packages.bin" -o Dir::Cache::srcpkgcache=
    )
    apt-get "${apt_options[@]}" update >&2
}

# Creates a root file system in the directory $1 from the packages that follow, BusyBox, and their dependencies.
create_root() {
    local root=$1 packages=(busybox libc-bin "${@:2}") name file
    echo "Building $(basename "$root") from ${packages[*]}" >&2

    mkdir -p "$root"/{etc,run,var/log}
    mkdir -m 1777 "$root/tmp"
    for name in bin sbin lib lib64; do
        mkdir -p "$root/usr/$name"
        ln -s "usr/$name" "$root/$name"
    done

    apt-get "${apt_options[@]}" -o Dir::Cache::archives="$cache/debs" --download-only install "${packages[@]}" >&2
    apt-get "${apt_options[@]}" -o Dir::Cache::archives="$work/empty" --print-uris install "${packages[@]}" |
        cut -d ' ' -f 2 | grep -vE "$unused" | while read -r file; do
        dpkg-deb --fsys-tarfile "$cache/debs/$file" | tar -C "$root" -x --keep-directory-symlink \
            --exclude=./usr/share/{doc,man,locale} --exclude={bitcode,'llvmjit*'}
    done

    for name in sh mv rm; do
        ln -sf busybox "$root/usr/bin/$name"
    done
    printf '%s\n' 'root:x:0:0::/:/bin/sh' 'nobody:x:65534:65534::/:/bin/sh' > "$root/etc/passwd"
    printf '%s\n' 'root:x:0:' 'nogroup:x:65534:' > "$root/etc/group"
    echo 'hosts: files dns' > "$root/etc/nsswitch.conf"
}

# Adds an image to the archive. The arguments are its name, its root file system and its configuration in JSON.
add_image() {
    local name=$1 root=$2 config=$3 layer digest
    local config_file=${name//[\/:]/-}.json
    layer=$(basename "$root").tar

    if [ ! -f "$work/archive/$layer" ]; then
        tar --owner 0 --group 0 --numeric-owner -C "$root" -cf "$work/archive/$layer" .
    fi
    digest=$(sha256sum "$work/archive/$layer" | cut -d ' ' -f 1)

    jq --null-input --arg architecture "$(dpkg --print-architecture)" --arg layer "sha256:$digest" \
        --argjson config "$config" \
        '{$architecture, os: "linux", rootfs: {type: "layers", diff_ids: [$layer]}, $config}' \
        > "$work/archive/$config_file"
    jq --null-input --arg config "$config_file" --arg name "$name" --arg layer "$layer" \
        '{Config: $config, RepoTags: [$name], Layers: [$layer]}' >> "$work/images.json"
}

# Writes the archive for `shoal image load`, and prints its path.
finish_archive() {
    cd "$work/archive" || exit
    jq --slurp . "$work/images.json" > manifest.json
    tar -cf "$work/images.tar" -- *
    rm -f "$cache/$example"-*.tar
    mv "$work/images.tar" "$archive"
    echo "$archive"
}
