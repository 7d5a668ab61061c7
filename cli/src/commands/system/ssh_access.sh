# shellcheck shell=sh
# Creates or removes the account and the sshd settings for the keys of `shoal access`. The argument is `enable` or
# `disable`. Both can be repeated, and a failed `enable` undoes its changes.
set -eu
: "${account?}" "${comment?}" "${home?}" "${program?}" "${socket?}"
export PATH="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
umask 022

settings=/etc/ssh/sshd_config.d/shoal.conf

fail() {
    printf 'SSH keys of shoal are not enabled on this host: %s\n' "$*" >&2
    exit 1
}

has_own_account() {
    [ "$(getent passwd "$account" | cut -d : -f 5,6)" = "$comment:$home" ]
}

reload_sshd() {
    for unit in ssh.service sshd.service; do
        if systemctl try-reload-or-restart "$unit" >/dev/null 2>&1; then return 0; fi
    done
    echo "Reload sshd to apply the changes to $settings." >&2
}

# sshd refuses a command that anyone but root could replace.
check_program() {
    path=$program
    while [ "$path" != / ]; do
        [ -n "$(find "$path" -prune -user 0 ! -perm -020 ! -perm -002)" ] ||
            fail "sshd cannot run $program, because other users can write to $path. Install shoal in /usr/bin."
        path=$(dirname "$path")
    done
}

print_settings() {
    escaped=$(printf '%s' "$socket" | sed 's/["\\]/\\&/g; s/%/%%/g')
    cat <<END
# Written by \`shoal system ssh-access enable\`. The account accepts only the keys of \`shoal access ls\`.
Match User $account
    AuthorizedKeysCommand $program system ssh-access keys --socket "$escaped"
    AuthorizedKeysCommandUser root
    AuthorizedKeysFile none
    TrustedUserCAKeys none
    PubkeyAuthentication yes
    AuthenticationMethods publickey
    DisableForwarding yes
    PermitTTY no
    PermitTunnel no
    PermitUserRC no
END
}

restore_settings() {
    if [ -n "$previous" ]; then printf '%s\n' "$previous" >"$settings"; else rm -f "$settings"; fi
}

enable_access() {
    command -v sshd >/dev/null || fail "install OpenSSH's server, and run \`shoal system ssh-access enable\`."
    if getent passwd "$account" >/dev/null && ! has_own_account; then
        fail "another account is named $account. Rename it, and run \`shoal system ssh-access enable\`."
    fi
    check_program

    # sshd needs its directory even for a test, and has none before socket activation has started it.
    mkdir -p /run/sshd "$(dirname "$settings")"
    previous=$(cat "$settings" 2>/dev/null) || true
    trap restore_settings EXIT
    print_settings >"$settings.new"
    sync "$settings.new"
    mv "$settings.new" "$settings"

    effective=$(sshd -T -C "user=$account,host=localhost,addr=127.0.0.1") || fail "sshd rejects its settings."
    printf '%s\n' "$effective" | grep -qi '^authorizedkeyscommand .* ssh-access keys' ||
        fail "sshd ignores $settings. Put \`Include /etc/ssh/sshd_config.d/*.conf\` at the top of sshd_config."

    # sshd runs forced commands through the shell, and refuses an account whose password is locked with `!`.
    has_own_account || useradd --system --no-create-home --no-user-group --gid 65534 --home-dir "$home" \
        --comment "$comment" --shell /bin/sh --password '*' "$account" || fail "cannot create the account $account."
    trap - EXIT

    [ "$previous" = "$(print_settings)" ] || reload_sshd
    if printf '%s\n' "$effective" | grep -qiE '^allow(users|groups) '; then
        echo "sshd has AllowUsers or AllowGroups: make sure that they include the account $account." >&2
    fi
}

disable_access() {
    if has_own_account; then userdel --force "$account"; fi
    if [ -e "$settings" ]; then
        rm "$settings"
        reload_sshd
    fi
}

case $1 in
    enable) enable_access ;;
    disable) disable_access ;;
esac
