# shellcheck shell=bash disable=SC2154 # examples/lib/cluster.sh sets the variables.
# Makes the commands of docs/guides/tutorial.md behave as on node1 of the hosts in examples/lib/cluster.sh.

shoal() { shoal_on node1 "$@"; }

curl() {
    local names=() node
    for node in "${nodes[@]}"; do
        names+=(--resolve "$node:8080:$subnet.${node#node}" --resolve "$node:443:$subnet.${node#node}")
    done
    on_host node1 curl --no-progress-meter --noproxy '*' --max-time 20 "${names[@]}" "$@"
}
