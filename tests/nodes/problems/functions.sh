# shellcheck shell=sh
# The commands that the tables of breakages use. They run next to the hosts, in the directory of one case's faults.

on() {
    socket=$HOSTS/$1/shoal.sock
    shift
    timeout 120 "$PROGRAM" --socket "$socket" "$@"
}
shoal() { on "$NODE" "$@"; }

retry() {
    for _ in $(seq 120); do
        "$@" && return
        sleep 0.5
    done
    return 1
}

# All hosts share the directory of the faults, so a task that moves leaves no data behind.
app() {
    shoal service create --quiet --name "$NAME" --mount "type=bind,src=$PWD,dst=/faults" --rebalance on "$@" \
        127.0.0.1:9/app:1 perl /app.pl
}
job() { app --mode replicated-job --env JOB=1 --restart-delay 1s "$@"; }
site() { app --label "shoal.https=$NAME.shoal.test:80" "$@" && retry visit; }
container() { shoal run --detach --name "$NAME" --volume "$PWD:/faults" "$@" 127.0.0.1:9/app:1 perl /app.pl; }
update() { shoal service update --detach "$@" "$NAME"; }

# Runs app or container with a health check.
checked() {
    "$@" --health-interval 1s --health-retries 2 --health-cmd 'test ! -e /faults/sick || ! echo cache is cold'
}

fetch() { curl --fail --silent --show-error --noproxy '*' --max-time 30 "$@"; }
visit() { fetch --cacert "$HOSTS/ca.crt" --resolve "$NAME.shoal.test:443:$FIRST" "https://$NAME.shoal.test/"; }
visit_often() { for _ in $(seq 12); do visit || true; done; }

is_down() { on "$1" node ls | grep -q "node$2 .*Down"; }
is_up() { ! is_down "$@"; }
cut_off() { ip link set port3 down && retry is_down 1 3; }
reconnect() { ip link set port3 up && retry is_up 1 3; }
