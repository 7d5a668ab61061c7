# shellcheck shell=bash
# Creates and controls QEMU machines. They share a bridge in a network namespace that has no route out.
# The caller sets `work` to the directory for their disks, and `system` to the cache of their root file system.
: "${work:?}" "${system:?}"

network=198.18.108
# Only the machine with this number keeps the NFS packages. The others have neither rpcbind nor `mount.nfs`.
nas=4
system_packages=apparmor,busybox,curl,dbus,iproute2,kmod,linux-image-cloud-amd64,nftables,openssh-server,procps
system_packages+=,nfs-kernel-server,systemd-sysv,udev,ufw,zstd
kernel_options='root=/dev/vda rw console=ttyS0 net.ifnames=0 quiet systemd.mask=serial-getty@ttyS0.service'
# These options shorten the emulation, and keep the guest from giving up on a busy host.
kernel_options+=' mitigations=off norandmaps nokaslr cryptomgr.notests no_timer_check nowatchdog tsc=reliable'
kernel_options+=' systemd.default_timeout_start_sec=900'

bootstrap_system() {
    local mirror
    # shellcheck disable=SC2016 # apt expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)
    unshare --mount debootstrap --variant=minbase "--include=$1" \
        "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)" "$system" "$mirror" >/dev/null
}

# Runs a command on the machines' network, where `ssh vm1`, `ssh vm2` and so on work.
laptop() {
    nsenter "--net=$work/network" env -i "HOME=$work" "PATH=$work/bin:$PATH" "$@"
}

# Runs a shell command as root on a machine: on NUMBER COMMAND...
on() {
    laptop ssh -o ControlMaster=auto -o ControlPersist=600 -o "ControlPath=$work/$1/ssh" "vm$1" "${@:2}"
}

disconnect() {
    laptop ssh -O exit -o "ControlPath=$work/$1/ssh" "vm$1" 2>/dev/null || true
}

create_network() {
    local number
    touch "$work/network"
    unshare "--net=$work/network" ip link set lo up
    laptop ip link add switch address 52:54:00:00:01:00 up type bridge
    laptop ip address add "$network.100/24" dev switch

    ssh-keygen -q -t ed25519 -N '' -f "$work/key"
    cat >"$work/ssh_config" <<END
User root
IdentityFile $work/key
StrictHostKeyChecking accept-new
UserKnownHostsFile $work/known_hosts
KexAlgorithms curve25519-sha256
BatchMode yes
ConnectTimeout 120
ServerAliveInterval 120
LogLevel ERROR
END
    for number in $(seq $nas); do
        printf 'Host vm%s\n    HostName %s\n' "$number" "$network.$number" >>"$work/ssh_config"
    done
    printf '#!/bin/sh\nexec %q -F %q "$@"\n' "$(command -v ssh)" "$work/ssh_config" |
        install -D /dev/stdin "$work/bin/ssh"
}

create_machine() {
    local root=$work/$1/root
    install_once "$system" bootstrap_system "$system_packages"
    mkdir "$work/$1"
    cp -a "$system" "$root"
    if [ "$1" != $nas ]; then
        # The packages' scripts must not try to stop services outside the machine.
        printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
        chroot "$root" dpkg --purge nfs-kernel-server nfs-common rpcbind &>"$work/$1/purge.log"
        rm "$root/usr/sbin/policy-rc.d"
    fi

    echo "vm$1" >"$root/etc/hostname"
    echo "127.0.0.1 localhost vm$1" >"$root/etc/hosts"
    echo "nameserver $network.100" >"$root/etc/resolv.conf"
    tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
    printf '[Match]\nName=eth0\n[Network]\nAddress=%s/24\nGateway=%s\n' "$network.$1" "$network.100" \
        >"$root/etc/systemd/network/eth0.network"
    install -D -m 600 "$work/key.pub" "$root/root/.ssh/authorized_keys"
    chroot "$root" systemctl --quiet --root / enable systemd-networkd
    rm -rf "$root"/etc/systemd/system/timers.target.wants "$root"/var/cache/apt/archives/*.deb
    : >"$root/etc/apt/sources.list"

    mkfs.ext4 -q -d "$root" "$work/$1/disk" 6G >/dev/null
    rm -r "$root"
    laptop ip tuntap add "tap$1" mode tap
    laptop ip link set "tap$1" master switch up
}

power_on() {
    # The first machine runs the traffic suite. The others are small, so that their memory fills quickly.
    local size=(-smp 2 -m 3072)
    [ "$1" = 1 ] || size=(-smp 1 -m 768)

    laptop qemu-system-x86_64 -accel "${ACCEL:-tcg}" -cpu Westmere,+rdrand "${size[@]}" -nodefaults -display none \
        -daemonize -pidfile "$work/$1/pid" -serial "file:$work/$1/console" \
        -netdev "tap,id=lan,ifname=tap$1,script=no,downscript=no" \
        -device "virtio-net-pci,netdev=lan,romfile=,mac=52:54:00:00:00:0$1" \
        -drive "file=$work/$1/disk,format=raw,if=virtio,cache=unsafe" \
        -kernel "$system/vmlinuz" -initrd "$system/initrd.img" -append "$kernel_options"
}

is_on() {
    [ -e "$work/$1/pid" ] && grep -qsaF "$work/$1/disk" "/proc/$(cat "$work/$1/pid")/cmdline"
}

# The machine loses everything that its kernel has not written to the disk.
cut_power() {
    if is_on "$1"; then kill -KILL "$(cat "$work/$1/pid")"; fi
    while is_on "$1"; do sleep 0.1; done
    disconnect "$1"
}

remove_machines() {
    local number
    for number in $(seq $nas); do
        cut_power "$number"
        rm -rf "${work:?}/$number"
    done
    if mountpoint -q "$work/network"; then umount "$work/network"; fi
    rm -rf "${work:?}"/{bin,network,key,key.pub,known_hosts,ssh_config}
}
