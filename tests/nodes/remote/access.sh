# shellcheck shell=bash
# The laptop's side of the access tests in `access.rs`. Plain `shoal` commands use the administrator's login.

# Usage: prints PATTERN COMMAND...
prints() {
    local output
    output=$("${@:2}" 2>&1) && grep -q -- "$1" <<<"$output" && return 0
    echo "${*:2} should succeed with '$1': $output" >&2
    return 1
}

# Usage: fails PATTERN COMMAND...
fails() {
    local output
    ! output=$("${@:2}" 2>&1) && grep -q -- "$1" <<<"$output" && return 0
    echo "${*:2} should fail with '$1': $output" >&2
    return 1
}

# Usage: hides PATTERN COMMAND...
hides() {
    local output
    output=$("${@:2}" 2>&1) && ! grep -q -- "$1" <<<"$output" && return 0
    echo "${*:2} should succeed without '$1': $output" >&2
    return 1
}

eventually() {
    until "$@"; do sleep 0.5; done
}

# Usage: add_key NAME FLAGS... The host NAME is the first server, and NAME-three is the third.
add_key() {
    ssh-keygen -q -t ed25519 -N '' -f "$1.key"
    cat >>~/.ssh/config <<END
Host $1-three
    HostName 198.18.106.3
Host $1 $1-three
    HostName 198.18.106.1
    User shoal
    IdentityFile $PWD/$1.key
END
    admin access add "$@" --ssh-key "$1.key.pub"
}

admin() { shoal -H one "$@"; }
ci() { shoal -H ci "$@"; }
docker_ci() { docker -H ssh://ci "$@"; }

# Usage: write_stack STACK VERSION [LINE]
write_stack() {
    echo "$1-contents" >"$1.txt"
    cat >"$1.yaml" <<END
version: "3.8"
services:
  web:
    image: 127.0.0.1:9/$1:1
    command: busybox sh -c 'echo $1-log; exec busybox sleep 9999'
    environment: [PASSWORD=$1-password, VERSION=$2]
    stop_signal: SIGKILL
    secrets: [token]
    configs: [settings]
    volumes: ["db:/db"]
    deploy:
      labels: {shoal.stop-delay: 0s}
      placement: {constraints: [node.hostname==one]}
      update_config: {monitor: 100ms}
      rollback_config: {monitor: 100ms}
    ${3:-}
secrets: {token: {file: $1.txt}}
configs: {settings: {file: $1.txt}}
volumes: {db: {}}
END
}

set_up() {
    add_key ci --role deploy --stack shop --image 127.0.0.1:9/shop --domain shop.test
    add_key viewer --role read
    admin image push -q -i shop_eu.tar
    write_stack shop_eu 1
    admin stack deploy --detach=false -c shop_eu.yaml shop_eu

    ci image push -q -i shop.tar
    write_stack shop 1
    docker_ci stack deploy -c shop.yaml shop
    eventually prints shop-log ci logs shop_web
}

both_clients_deploy() {
    write_stack shop 2
    docker_ci stack deploy -c shop.yaml shop
    write_stack shop 3
    ci stack deploy --detach=false -c shop.yaml shop
    ci stack rollback shop
    prints VERSION=2 docker_ci service inspect shop_web
    prints 'key:ci' admin service history shop_web
    prints 'key:ci.*service update' admin audit
    prints "$(ssh-keygen -lf ci.key.pub | cut -d ' ' -f 2)" admin access ls
    eventually prints shop_web shoal -H ci-three service ls
}

deploy_key_stays_in_its_stack() {
    local flag digest
    digest=$(admin service inspect shop_eu_web | jq -r '.[0].Spec.TaskTemplate.ContainerSpec.Image | split("@")[1]')
    for flag in --mount-add={type=bind\,src=/srv,src=shop_eu_db},dst=/x --cap-add=SYS_ADMIN --publish-add=8080:80 \
        --secret-add=shop_eu_token --network-add=shop_eu_default --label-add=shoal.https=eu.test:80 \
        --image=127.0.0.1:9/{shop_eu:1,"shop@$digest"}; do
        fails 'access denied' ci service update -d "$flag" shop_web
    done

    fails 'access denied' docker_ci stack deploy -c shop_eu.yaml shop_eu
    fails 'access denied' docker_ci run 127.0.0.1:9/shop:1 busybox true
    fails 'access denied' ci service rm shop_eu_web
    fails 'access denied' ci logs shop_eu_web
    fails 'access denied' ci secret update shop_eu_token shop.txt
    fails 'access denied' ci image push -q -i shop_eu.tar
    fails 'access denied' ci service create -d --name shop_job --mode replicated-job --network shop_default \
        --label com.docker.stack.namespace=shop --cap-add SYS_ADMIN 127.0.0.1:9/shop:1 busybox true
    fails 'only gives access to the API' ssh ci id
    prints 'key:ci.*failed (403)' admin audit

    # The manager tries out the templates of a service that reloads its files, but only after the access check.
    echo '{{secret "missing"}}' >template.txt
    sed 's/^configs:.*/configs: {settings: {name: shop_template, file: template.txt, template_driver: golang}}/
        s/^secrets:.*/secrets: {token: {external: true, name: shop_eu_token}}/
        s/stop_signal:.*/labels: {shoal.reload-signal: "0"}/' shop.yaml >template.yaml
    fails 'access denied.*shop_eu_token' ci stack deploy --detach -c template.yaml shop

    mkdir context
    echo 'FROM 127.0.0.1:9/shop_eu:1' >context/Dockerfile
    fails allow-build ci build -t shop-web context
}

rollbacks_restore_no_privileges() {
    write_stack shop 4 'cap_add: [SYS_PTRACE]'
    admin stack deploy --detach=false -c shop.yaml shop
    fails 'cannot change the environment' ci service update -d --env-add A=1 shop_web
    fails 'cannot remove service shop_web' docker_ci service rm shop_web

    write_stack shop 5
    admin stack deploy --detach=false -c shop.yaml shop
    fails 'access denied.*SYS_PTRACE' docker_ci service rollback -d shop_web
    fails 'access denied.*SYS_PTRACE' ci stack rollback shop
}

moved_tag_does_not_block_a_deployment() {
    local task
    write_stack shop 5 'cap_add: [SYS_PTRACE]'
    admin stack deploy --detach=false -c shop.yaml shop
    task=$(admin ps -q --filter name=shop_web)

    admin tag 127.0.0.1:9/shop:1 127.0.0.1:9/shop:old
    admin tag 127.0.0.1:9/shop_eu:1 127.0.0.1:9/shop:1
    prints 'keeps its current image' ci stack deploy --detach=false -c shop.yaml shop
    prints 'keeps its current image' docker_ci stack deploy -c shop.yaml shop
    prints "$task" admin ps -q --filter name=shop_web

    admin tag 127.0.0.1:9/shop:old 127.0.0.1:9/shop:1
    write_stack shop 5
    admin stack deploy --detach=false -c shop.yaml shop
}

confidential_values_are_hidden() {
    local key container
    container=$(admin ps -q --filter name=shop_eu_web)
    prints shop_eu-password docker -H ssh://one inspect shop_eu_web shop_eu_token "$container"
    for key in ci viewer; do
        hides 'shop_eu-password\|shop_eu-log' docker -H "ssh://$key" inspect shop_eu_web shop_eu_token "$container"
        hides shop_eu-log shoal -H "$key" ps --no-trunc
        hides "$(base64 shop_eu.txt)" shoal -H "$key" config inspect shop_eu_settings
    done
    prints shop_eu-log shoal -H viewer logs shop_eu_web
    fails 'access denied' shoal -H viewer service scale -d shop_web=2
}

# Usage: task_asks METHOD PATH
task_asks() {
    admin exec "${asker:-watcher}" curl -sS --unix-socket /var/run/docker.sock -X "$1" "http://node$2"
}

task_gets_a_read_only_socket() {
    admin service create -d --name watcher --constraint node.hostname==one --user 1000 --stop-signal KILL \
        --container-label shoal.api=read --mount type=bind,src=/run/shoal/shoal.sock,dst=/var/run/docker.sock \
        127.0.0.1:9/shop:1 busybox sleep 9999
    eventually prints shop_web task_asks GET /services
    hides shop-password task_asks GET /tasks
    hides SHOAL-1 task_asks GET /swarm
    prints 'access denied' task_asks DELETE /services/shop_web
    prints 'task:watcher.1.*failed (403)' admin audit

    local standalone=(run -d --name monitor --stop-signal KILL) image=(127.0.0.1:9/shop:1 busybox sleep 9999)
    fails 'the only value is read' admin "${standalone[@]}" --label shoal.api=write "${image[@]}"
    fails 'contains the full socket' admin "${standalone[@]}" --label shoal.api=read -v /run:/host "${image[@]}"
    admin "${standalone[@]}" --label shoal.api=read -v /run/shoal/shoal.sock:/var/run/docker.sock "${image[@]}"
    asker=monitor prints 'access denied' task_asks DELETE /services/missing

    ssh one systemctl restart shoal.service
    eventually prints 'access denied' task_asks DELETE /services/shop_web
    asker=monitor eventually prints 'access denied' task_asks DELETE /services/missing
    admin service rm watcher
    admin rm -f monitor
}

# Usage: browse PATH [FORM]
browse() {
    ssh one curl -sS -b jar -c jar -w 'status=%{http_code}' -H "Origin:$origin" ${2:+-d "'$2'"} "'$origin$1'"
}

dashboard_login_has_a_name_and_a_role() {
    local link origin version
    admin access add ada --role deploy --stack shop
    fails 'access denied' shoal -H viewer dashboard --no-open --as ada
    link=$(admin dashboard --no-open --as ada)
    origin=${link%/login*}
    prints status=200 browse "${link#"$origin"}"

    prints confirm/scale browse /services/shop_web
    hides 'confirm/scale\|shop_eu-password' browse /services/shop_eu_web
    prints status=403 browse /confirm/scale/shop_eu_web 'replicas=0&version=1'
    prints status=403 browse /confirm/drain/two
    version=$(admin service inspect shop_web | jq '.[0].Version.Index')
    browse /confirm/scale/shop_web "replicas=0&version=$version"
    prints 'ada via dashboard' admin service history shop_web

    admin access rm ada
    prints status=401 browse /services
}

keys_expire_and_are_revoked_singly() {
    add_key brief --role admin --expires 1ms
    fails 'Permission denied' shoal -H brief node ls

    add_key boss --role admin
    shoal -H viewer-three logs -f shop_eu_web >followed &
    eventually grep -q shop_eu-log followed
    shoal -H boss access rm viewer
    wait $! || true
    fails 'Permission denied' docker -H ssh://viewer-three service ls
    prints shop_web ci service ls
}

volume_of_a_removed_stack_stays_foreign() {
    admin stack rm shop_eu
    fails 'not created by one of your stacks' ci service update -d --mount-add src=shop_eu_db,dst=/x shop_web

    # The cluster has no record of the volumes of a global service.
    local global=(service create -d --mode global --constraint node.hostname==one
        --stop-signal KILL --mount 'src=shop_eu_logs-{{.Node.Hostname}},dst=/x')
    admin "${global[@]}" --name agent 127.0.0.1:9/shop:1 busybox sleep 9999
    eventually admin exec agent busybox touch /x/file
    admin service rm agent
    fails 'not created by one of your stacks' ci "${global[@]}" --name shop_agent --network shop_default \
        --label com.docker.stack.namespace=shop 127.0.0.1:9/shop:1 busybox true

    ci stack rm shop
    ci stack deploy --detach -c shop.yaml shop
    docker_ci stack rm shop
}
