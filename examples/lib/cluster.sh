# shellcheck shell=bash
# Runs three nodes in network namespaces for the test of an example, and removes them when the test exits.
#
# The test defines describe_failure, which prints what helps to understand a failed run. Needs root, curl, jq,
# iproute2, nftables and procps. SHOAL is the path of the binary.

if [ "$(id -u)" != 0 ]; then
    echo "This test creates network namespaces. Run it as root." >&2
    exit 1
fi
shoal=$(realpath "${SHOAL:?set SHOAL to the path of the shoal binary}")

nodes=(node1 node2 node3)
prefix=shoal-example-$$
subnet=198.18.0
work=$(mktemp -d)
node_ids=()

step() { printf '\n== %s (at %s s)\n' "$1" "$SECONDS"; }
on_host() { nsenter --net="/run/netns/$prefix-$1" "${@:2}"; }
shoal_on() { timeout 300 "$shoal" --socket "$work/$1/sock" "${@:2}"; }
api() { command curl --silent --fail --max-time 10 --unix-socket "$work/$1/sock" "http://localhost$2"; }

wait_until() {
    local deadline=$((SECONDS + 180))
    until "$@" > "$work/last-attempt" 2>&1; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            echo "Timed out waiting for: $*" >&2
            cat "$work/last-attempt" >&2
            exit 1
        fi
        sleep 0.5
    done
}

# Prints the processes of a host. Containers have their own network namespaces, so descendants are included.
processes() {
    ps -eo pid=,ppid= | awk -v roots="$(ip netns pids "$prefix-$1" 2> /dev/null | xargs)" '
        { parent[$1] = $2 }
        END {
            for (i = split(roots, list); i > 0; i--) root[list[i]] = 1
            for (pid in parent)
                for (ancestor = pid; ancestor > 1; ancestor = parent[ancestor])
                    if (ancestor in root) { print pid; break }
        }'
}

kill_host() { processes "$1" | xargs --no-run-if-empty kill -KILL 2> /dev/null || true; }

# Removes the cgroups of our nodes, and kills any container that is still in them.
remove_cgroups() {
    local id cgroup status=0
    for id in "${node_ids[@]}"; do
        for cgroup in /sys/fs/cgroup/shoal/"$id" /sys/fs/cgroup/*/shoal/"$id"; do
            [ -d "$cgroup" ] || continue
            grep --recursive --no-filename --include cgroup.procs . "$cgroup" | xargs --no-run-if-empty kill -KILL
            find "$cgroup" -depth -type d -delete || status=1
        done
    done
    return "$status"
}

clean_up() {
    local status=$? node
    set +e
    if [ "$status" != 0 ]; then
        describe_failure >&2
        tail -n 30 "$work"/node*/log >&2
    fi

    # The second round catches processes that a daemon started while it was being killed.
    for _ in 1 2; do
        for node in "${nodes[@]}"; do
            kill_host "$node"
        done
        sleep 0.5
    done
    for _ in $(seq 60); do
        remove_cgroups 2> /dev/null && break
        sleep 0.5
    done
    for node in "${nodes[@]}" switch; do
        ip netns del "$prefix-$node"
    done
    rm -rf "$work"
}
trap clean_up EXIT

create_host() {
    local node=$1
    mkdir "$work/$node"
    ip netns add "$prefix-$node"
    ip -n "$prefix-switch" link add "$node" type veth peer name eth0 netns "$prefix-$node"
    ip -n "$prefix-switch" link set "$node" master br0 up
    ip -n "$prefix-$node" addr add "$subnet.${node#node}/24" dev eth0
    ip -n "$prefix-$node" link set eth0 up
    ip -n "$prefix-$node" link set lo up
}

create_hosts() {
    local node
    ip netns add "$prefix-switch"
    ip -n "$prefix-switch" link add br0 up type bridge

    for node in "${nodes[@]}"; do
        create_host "$node"
    done
}

# Runs `shoal up` on node $1 with the options that follow. The node's mounts disappear with its processes. Each node has
# its own /var/backups, so that a backup to that folder stays out of the real one.
start_node() {
    local node=$1 id
    mkdir -p "$work/$node/backups"
    # shellcheck disable=SC2016 # The inner shell expands these.
    on_host "$node" setsid --fork unshare --mount sh -c 'mount --bind "$0" /var/backups && exec "$@"' \
        "$work/$node/backups" "$shoal" --socket "$work/$node/sock" up --name "$node" \
        --data-dir "$work/$node/data" --listen "$subnet.${node#node}:7946" --upstream 127.0.0.1:9 "${@:2}" \
        >> "$work/$node/log" 2>&1 < /dev/null
    wait_until shoal_on "$node" node ls

    id=$(api "$node" /info | jq --raw-output .Swarm.NodeID)
    node_ids+=("${id:?}")
}

nodes_ready() { [ "$(shoal_on "$1" node ls --format '{{.Status}}' | grep --count Ready)" = "$2" ]; }

# Starts three managers.
create_cluster() {
    local token
    create_hosts
    start_node node1
    token=$(api node1 /swarm | jq --raw-output .JoinTokens.Manager)
    start_node node2 --seed "$subnet.1:7946" --token "$token"
    start_node node3 --seed "$subnet.1:7946" --token "$token"
    wait_until nodes_ready node1 3
}

# Cuts the link of node $1, and then kills its daemon, shims and containers, so that no peer gets a last packet.
power_off() {
    ip -n "$prefix-switch" link set "$1" down
    kill_host "$1"
}

power_on() {
    ip -n "$prefix-switch" link set "$1" up
    start_node "$1"
}


# Cuts the power of all nodes and boots them one after another, once for each order in BOOT_ORDERS, such as "123 321".
# Runs the given command after each boot. The first node stays alone for long enough to start its own tasks.
cut_all_power() {
    local order node
    for order in ${BOOT_ORDERS:-}; do
        step "Cut the power of all nodes, and boot them in the order $order"
        for node in "${nodes[@]}"; do
            power_off "$node"
        done

        power_on "node${order:0:1}"
        sleep 40
        power_on "node${order:1:1}"
        sleep 15
        power_on "node${order:2:1}"
        wait_until nodes_ready node1 3
        "$@"
    done
}
