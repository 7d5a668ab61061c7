# shellcheck shell=bash
# Prepares the packages and the machines of `upgrading.rs`.
here=$(dirname "${BASH_SOURCE[0]}")
packaging=$here/../../../packaging

# Builds NAME.deb from the binary NAME, without compression or dependencies. Usage: build_package NAME VERSION
build_package() {
    local root=$1.root
    install -D "$1" "$root/usr/bin/shoal"
    install -D -m 644 -t "$root/lib/systemd/system" "$packaging/shoal.service"
    install -D -t "$root/usr/libexec/shoal" "$packaging"/docker-{socket,ssh}
    install -D -t "$root/DEBIAN" "$packaging"/debian/{pre,post}*
    sed -E "/^(Depends|Installed-Size)/d; s/@VERSION@/$2/; s/@ARCHITECTURE@/$(dpkg --print-architecture)/" \
        "$packaging/debian/control" >"$root/DEBIAN/control"
    dpkg-deb -Znone --build "$root" "$1.deb"
    rm -r "$root"
}

build_packages() {
    ln -s "my \$tools/shoal" new
    cp /bin/true true
    cc -o exits "$here/broken.c"
    cc -o hangs -DHANG "$here/broken.c"
    cc -o later -DLATER "$here/broken.c"

    build_package old 1
    for name in new true exits hangs later; do build_package $name 2; done
}

install_old_package() {
    mkdir -p /var/lib/dpkg/{info,updates} /var/{lib/apt/lists,cache/apt/archives}/partial /var/log/apt
    touch /var/lib/dpkg/status
    rm -rf /etc/apt/{apt.conf.d,sources.list.d}/* /etc/apt/sources.list
    ln -sf systemctl /usr/bin/deb-systemd-invoke
    dpkg --install old.deb
    rm old.deb
}

# All namespaces share the kernel's boot ID, but a client refuses to reboot its own machine.
use_own_boot_id() {
    echo laptop >/run/boot_id
    mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
}
