#!/usr/bin/env bash
# One container, start to first byte, and the shim's memory: shoal's runtime beside runc, crun and `docker run`, in one
# run, in turns. runc and crun find a root file system ready; ours mounts one of layers, too, and Docker makes a
# network besides. crun refuses a v2 hierarchy beside v1, so it runs in a mount namespace without it. Needs root; the
# references by package (apt-get install runc crun docker.io), each is skipped with a message where it is not. Nothing
# is asserted: machines are noisy. Usage: tests/bench/containers.sh [RUNS]
set -euo pipefail
cd "$(dirname "$0")/../.."
runs=${1:-3} rounds=20

. tests/bench/engines
cargo test --release --locked --quiet -p shoal-containers --test containers --no-run
tests/bench/tiny-root "$work/rootfs"

# times COMMAND…: runs it with a new container's name, and prints the median of the milliseconds until the first byte.
times() {
    for round in $(seq "$rounds"); do
        begin=$EPOCHREALTIME
        "$@" "bench-$$-$round" | head -c 1 > /dev/null
        awk -v a="$begin" -v b="$EPOCHREALTIME" 'BEGIN { printf "%.1f\n", (b - a) * 1000 }'
    done | sort -n | awk '{ a[NR] = $1 } END { print a[int((NR + 1) / 2)] }'
}
# In the bundle, without the v2 hierarchy.
times_bundle() {
    cd "$work"
    umount /sys/fs/cgroup/unified 2> /dev/null || true
    times "$1" run
}
reference() {
    local program=$1
    if ! command -v "$program" > /dev/null; then
        echo "  $program run: skipped, not installed (apt-get install $program)"
        return
    fi
    if [ ! -e "$work/config.json" ]; then
        (cd "$work" && "$program" spec &&
            sed -i 's/"terminal": true/"terminal": false/; s/"sh"$/"sh", "-c", "echo x"/' config.json)
    fi
    # A mount namespace for both, so that they differ in nothing else.
    echo "  $program run: median $(unshare --mount --propagation private bash -c 'times_bundle "$1"' times "$program") ms to the first byte"
}
docker_run() { docker run --name "$1" tiny:1 /bin/sh -c 'echo x'; }
export -f times times_bundle
export work rounds

has_engine=
if start_engine; then has_engine=yes; fi
for run in $(seq "$runs"); do
    echo "run $run, one container, $rounds rounds, load $(cut -d ' ' -f 1 /proc/loadavg):"
    reference runc
    reference crun
    if [ -n "$has_engine" ]; then
        echo "  docker run: median $(times docker_run) ms to the first byte (ours should take an eighth of it at most)"
        docker container prune --force > /dev/null
    fi
    echo "  shoal's runtime:"
    cargo test --release --locked --quiet -p shoal-containers --test containers -- --ignored figures 2>&1 | grep -E 'median|shim|FAILED|panicked'
done
