//! Tests the container and build commands of `shoal`, and the package's link to the socket.

use std::fs;

use anyhow::Result;

use crate::engine::fixture::{ALONE, Engines, MANAGER, WORKER};
use crate::support::harness::Test;
use crate::support::registry::{HOST, Registry};
use crate::support::skip;

pub(crate) const TESTS: &[(&str, Test<Engines>)] = &[
    ("run_in_the_foreground", run_in_the_foreground),
    ("run_with_a_terminal", run_with_a_terminal),
    ("run_flags_apply", run_flags_apply),
    ("manage_containers", manage_containers),
    ("run_like_a_service", run_like_a_service),
    ("copy_files", copy_files),
    ("failed_uploads_are_explained", failed_uploads_are_explained),
    ("build_contexts", build_contexts),
    ("push_and_pull", push_and_pull),
    ("stack_deploy_builds", stack_deploy_builds),
    ("package_links_the_docker_socket", package_links_the_docker_socket),
];

fn run_in_the_foreground(engines: &mut Engines) -> Result<()> {
    for (script, expected) in [
        ("shoal run --rm box:1 sh -c 'echo out; echo err >&2; exit 3' 2>err || echo $?; cat err", "out\n3\nerr"),
        ("head -c 5000000 /dev/zero | shoal run --rm -i box:1 cat | wc -c", "5000000"),
        ("shoal run --rm -i box:1 head -n 1 < <(yes)", "y"),
        ("shoal run --rm box:1 missing || echo $?", "127"),
        ("shoal run --rm box:1 /etc/passwd || echo $?", "126"),
        ("shoal run --rm --pull never missing:1 || echo $?", "125"),
        ("shoal run --rm --network missing box:1 || echo $?", "125"),
    ] {
        engines.prints(ALONE, script, expected)?;
    }

    let signal = r#"shoal run --rm box:1 sh -c 'trap "exit 7" TERM; echo ready; sleep 600 & wait' >ready &
        until [ -s ready ]; do sleep 0.05; done
        kill $!; wait $! || echo $?"#;
    engines.prints(ALONE, signal, "7")?;
    engines.soon(ALONE, "shoal ps -aq", "")
}

fn run_with_a_terminal(engines: &mut Engines) -> Result<()> {
    engines.fails(ALONE, "shoal run -it box:1 sh", "not a terminal")?;

    fs::write(engines.host(ALONE).node.directory.join("terminal.py"), include_str!("terminal.py"))?;
    engines.sh(ALONE, "python3 terminal.py")?;
    engines.prints(ALONE, "shoal exec console echo detached", "detached")
}

fn run_flags_apply(engines: &mut Engines) -> Result<()> {
    let run = "mkdir -p flags; echo bound >flags/file; printf 'A=file\nB=file\n' >flags/env
        shoal network create --scope local --subnet 172.29.7.0/24 flags
        shoal network create --scope local extra
        C=shell shoal run -d --name flags --hostname box --env-file flags/env -e B=flag -e C -w /data --init \
            -v ./flags:/bound:ro -v /anonymous --tmpfs /scratch:size=1m --mount type=tmpfs,target=/more --read-only \
            --network flags --network-alias www --ip 172.29.7.9 -p 127.0.0.1:18091:80 --add-host db=172.29.7.8 \
            -m 64m --cpus 0.5 --pids-limit 50 --ulimit nofile=99 --restart on-failure:2 --device /dev/zero:/dev/nil \
            --health-cmd true --health-interval 200ms --log-opt max-size=1m -l tier=web box:1";
    engines.sh(MANAGER, run)?;
    engines.soon(MANAGER, "curl -sS --max-time 5 127.0.0.1:18091/hostname", "box")?;
    engines.soon(MANAGER, "shoal inspect -f '{{.State.Health.Status}}' flags", "healthy")?;

    for (script, expected) in [
        ("shoal exec flags sh -c 'echo $A $B $C $PWD $(cat /bound/file; ulimit -n)'", "file flag shell /data bound 99"),
        ("shoal exec flags sh -c 'touch /anonymous/a /scratch/a /more/a && ! touch /a && ls /dev/nil'", "/dev/nil"),
        ("shoal exec flags grep -c 172.29.7.[89] /etc/hosts", "2"),
        ("shoal inspect -f '{{.HostConfig.Memory}} {{.HostConfig.NanoCpus}}' flags", "67108864 500000000"),
        ("shoal ps -f label=tier=web --format '{{.Names}} {{.Ports}}'", "flags 127.0.0.1:18091->80/tcp"),
        ("shoal run --rm --network extra --network flags --entrypoint wget box:1 -qO- www/hostname", "box"),
        ("shoal network connect --alias api extra flags", ""),
        ("shoal run --rm --network extra box:1 wget -qO- api/hostname", "box"),
        ("shoal network disconnect flags flags; shoal ps -f name=flags --format '{{.Networks}}'", "extra"),
    ] {
        engines.prints(MANAGER, script, expected)?;
    }
    engines.sh(MANAGER, "shoal rm -fv flags; shoal network rm flags extra").map(drop)
}

fn manage_containers(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "shoal run -d --name one box:1; shoal run -d --name two box:1")?;
    engines.fails(ALONE, "shoal rm one", "running")?;
    engines.fails(ALONE, "shoal inspect missing", "no such object: missing")?;

    for (script, expected) in [
        ("shoal stats --format '{{.Name}}'", "one\ntwo"),
        ("shoal stop -t 1 one missing two || echo $?", "one\ntwo\n1"),
        ("shoal stop one; shoal ps -q", "one"),
        ("shoal start one; shoal restart -t 0 one two; shoal ps -q | wc -l", "one\none\ntwo\n2"),
        ("shoal kill one; docker wait one", "one\n137"),
        ("shoal inspect -f '{{.Name}}' one bridge; shoal inspect -f '{{.Os}}' box:1", "/one\nbridge\nlinux"),
        ("echo a | shoal run -i --name cat box:1 cat; echo b | shoal start -i cat; shoal logs cat", "a\nb\na\nb"),
        ("shoal rm -f one two cat missing >/dev/null; shoal ps -aq", ""),
    ] {
        engines.prints(ALONE, script, expected)?;
    }
    Ok(())
}

fn run_like_a_service(engines: &mut Engines) -> Result<()> {
    let create = "shoal network create like-net; echo hunter2 | shoal secret create like-key -
        shoal service create -d --name like --hostname task -e A=service -e B=service --secret like-key \
            --network like-net --constraint node.role==worker box:1";
    engines.sh(MANAGER, create)?;

    let command = "echo $A $B $(cat /run/secrets/like-key; timeout 5 wget -qO- like/hostname)";
    let run = format!("shoal run --rm -e B=flag --like like sh -c '{command}'");
    engines.soon(MANAGER, &run, "service flag hunter2 task")?;
    engines.prints(MANAGER, "shoal inspect -f '{{.Spec.Name}}' like", "like")?;
    engines.prints(MANAGER, "shoal cp like.1:/data/seed from-task; cat from-task", "from the image")?;
    engines.fails(MANAGER, "shoal run --like missing true", "missing")?;

    let confined = "shoal service create -q --name confined --read-only --cap-drop ALL -e A=hidden \
        --mount type=tmpfs,dst=/scratch --constraint node.role==manager box:1";
    engines.sh(MANAGER, confined)?;
    let probe = "touch /scratch/a && ! touch /a && echo $(grep -e CapEff -e NoNew /proc/self/status | cut -f2)";
    engines.prints(MANAGER, &format!("shoal run --rm --like confined sh -c '{probe}'"), "0000000000000000 1")?;
    engines.soon(WORKER, "shoal service inspect -f '{{.Spec.Name}}' confined", "confined")?;
    engines.fails(WORKER, "shoal run --rm --like confined env", "use --like on a manager")?;
    engines.prints(WORKER, "shoal run --rm --like like sh -c 'echo $A'", "service")?;

    engines.sh(MANAGER, "shoal service rm like confined; shoal secret rm like-key")?;
    engines.soon(MANAGER, "shoal network rm like-net", "like-net")
}

fn copy_files(engines: &mut Engines) -> Result<()> {
    let prepare = "shoal run -d --name c box:1; mkdir -p cp/tree/sub; cd cp
        echo text >tree/sub/file; chown 12:34 tree/sub/file; chmod 4750 tree/sub/file; touch -d @1000 tree/sub/file
        ln -s sub/file tree/link; touch tree/sub/$(printf %0200d 0)";
    engines.sh(WORKER, prepare)?;

    for (script, expected) in [
        ("shoal cp tree c:/tmp; shoal exec c stat -c '%u %a' /tmp/tree/sub/file", "12 4750"),
        ("shoal run -d -u web --name u box:1 >&2; shoal cp -a tree u:/; shoal exec u stat -c %u /tree", "1234"),
        ("shoal cp tree c:/new; shoal exec c stat -c %u:%g /new/sub/file", "12:34"),
        ("shoal cp tree/. c:/data; shoal exec c ls /data", "link\nseed\nsub"),
        ("shoal cp -L tree/link c:/tmp/; shoal exec c cat /tmp/link", "text"),
        ("shoal cp c:/new out; diff -r tree out; stat -c '%u %a %Y' out/sub/file", "0 750 1000"),
        ("shoal cp -a c:/new out; stat -c '%u %a' out/new/sub/file", "12 4750"),
        ("mkdir flat; shoal cp c:/new/. flat; ls flat", "link\nsub"),
        ("shoal cp c:/new/link .; readlink link; shoal cp -L c:/new/link plain; cat plain", "sub/file\ntext"),
        ("shoal cp c:/data/seed plain; shoal cp plain c:/new/link; shoal exec c cat /new/sub/file", "from the image"),
        ("shoal cp c:/data/seed - | shoal cp - c:/tmp; shoal exec c cat /tmp/seed", "from the image"),
        ("shoal exec c sh -c 'ln /tmp/seed /tmp/same; mkfifo /tmp/pipe'; shoal stop c; shoal cp c:/ all", "c"),
        ("stat -c '%h %F' all/tmp/same all/tmp/pipe", "2 regular file\n1 fifo"),
    ] {
        engines.prints(WORKER, &format!("cd cp; {script}"), expected)?;
    }

    for (script, expected) in [
        ("shoal cp tree c:/data/seed", "cannot copy a directory"),
        ("shoal cp plain c:/missing/", "there is no directory"),
        ("shoal cp c:/missing .", "/missing"),
        ("shoal cp plain missing:/tmp/", "container"),
        ("shoal cp c:/data/seed all/tmp/pipe", "neither a directory nor a regular file"),
        ("shoal cp plain other", "CONTAINER:PATH"),
        ("mkdir -p linked/new victim; ln -s ../../victim linked/new/sub; shoal cp c:/new linked", "cannot write"),
    ] {
        engines.fails(WORKER, &format!("cd cp; {script}"), expected)?;
    }
    engines.prints(WORKER, "ls cp/victim", "")
}

fn failed_uploads_are_explained(engines: &mut Engines) -> Result<()> {
    // The node responds and closes the connection while the client is still sending.
    engines.sh(ALONE, "docker create --name c box:1; truncate -s 1G large")?;
    for _ in 0..20 {
        engines.fails(ALONE, "shoal cp large c:/missing/file", "/missing")?;
    }

    // This server closes the connection without a response, as a crashing daemon does.
    let crash = r#"perl -MIO::Socket::UNIX -e '$server = IO::Socket::UNIX->new(Local => "crashing", Listen => 8);
            mkdir "listening"; alarm 60; 1 until $server->accept->read($bytes, 1000000)' &
        until [ -d listening ]; do sleep 0.05; done
        shoal --socket crashing volume import data large"#;
    engines.fails(ALONE, crash, "the connection to the node")
}

fn build_contexts(engines: &mut Engines) -> Result<()> {
    let prepare = r"mkdir -p cli-build/logs; cd cli-build; touch main a.key logs/old logs/keep
        printf '**/*.key\nlogs\n!logs/keep\nDockerfile\n.dockerignore\n' >.dockerignore
        printf 'FROM box:1\nARG WORD\nCOPY . /$WORD\n' >Dockerfile";
    engines.sh(ALONE, prepare)?;

    for build in ["shoal build .", "shoal build -f - . <Dockerfile", "tar -cz --exclude={a.key,old} . | shoal build -"]
    {
        let script = format!(
            "cd cli-build; export WORD=app; id=$({build} --build-arg WORD --iidfile ../id); [ $id = $(cat ../id) ]
            shoal run --rm $id find /app -type f | sort"
        );
        engines.prints(ALONE, &script, "/app/logs/keep\n/app/main")?;
    }

    let failing = r"printf 'FROM box:1\nRUN echo $((6 * 7))nd; exit 1\n' | shoal build --iidfile id -";
    engines.fails(ALONE, failing, "42nd")?;
    engines.sh(ALONE, "[ ! -e id ]")?;
    engines.fails(ALONE, "shoal build cli-build/logs", "Dockerfile")?;
    engines.fails(ALONE, "echo '[' >cli-build/.dockerignore; shoal build cli-build", "invalid pattern")
}

fn push_and_pull(engines: &mut Engines) -> Result<()> {
    if !Registry::is_installed() {
        return skip("docker-registry is not installed: run scripts/install-test-tools");
    }

    let node = &engines.host(ALONE).node;
    let _registry = Registry::start(&node.namespace, node.directory.join("cli-registry"))?;
    let image = format!("{HOST}/team/box:2");
    engines.prints(ALONE, &format!("shoal image tag box:1 {image}; shoal push {image} || echo $?"), "1")?;

    let sh = |script: &str| format!("export DOCKER_CONFIG=$PWD/cli-registry; image={image}; {script}");
    engines.prints(ALONE, &sh("shoal push $image | cut -d @ -f 1"), &image)?;
    engines.prints(ALONE, &sh("shoal image rm $image >&2; shoal run --rm $image echo pulled"), "pulled")?;
    engines.sh(ALONE, &sh("echo FROM $image | shoal build --pull -; shoal image rm $image")).map(drop)
}

fn stack_deploy_builds(engines: &mut Engines) -> Result<()> {
    let file = "services: { app: { build: app, deploy: { mode: global, update_config: { monitor: 1ms } } } }";
    let prepare = format!(
        r"mkdir -p built/app; cd built; echo '{file}' >stack.yaml
        printf 'FROM box:1\nCOPY version /\n' >app/Dockerfile"
    );
    engines.sh(MANAGER, &prepare)?;

    let deploy = "shoal stack deploy -c built/stack.yaml --resolve-image changed built";
    engines.fails(MANAGER, deploy, "cannot build built-app")?;
    engines.sh(MANAGER, &format!("{deploy} --build --dry-run"))?;
    engines.fails(MANAGER, &format!("{deploy} --build"), "nothing was deployed")?;
    engines.prints(MANAGER, "shoal service ls -q -f name=built_app", "")?;

    for version in ["1", "2"] {
        engines.sh(MANAGER, &format!("echo {version} >built/app/version; {deploy} --build"))?;
        engines.soon(WORKER, "shoal exec $(shoal ps -q -f name=built_app) cat /version", version)?;
    }

    engines.prints(MANAGER, &format!("{deploy} --build | grep -c '^keep.*built_app'"), "1")?;
    let unbuilt = format!("echo 3 >built/app/version; {deploy} | grep -c '^keep.*built_app'");
    engines.prints(MANAGER, &unbuilt, "1")?;
    engines.sh(MANAGER, "shoal stack rm built").map(drop)
}

/// The script runs with a private `/run`, and with a path that has only the programs that it needs.
fn package_links_the_docker_socket(engines: &mut Engines) -> Result<()> {
    let directory = &engines.host(ALONE).node.directory;
    fs::write(directory.join("docker-socket"), include_str!("../../../packaging/docker-socket"))?;

    let checks = r#"mount -t tmpfs none /run
        mkdir programs; ln -s $(which ln readlink realpath rm) programs
        script() { PATH=$PWD/programs /bin/sh docker-socket "$1"; }

        SHOAL_SOCKET=$PWD/earlier script link; script link; [ "$(readlink /run/docker.sock)" = "$SHOAL_SOCKET" ]
        script unlink; [ -z "$(ls /run)" ]
        script link; SHOAL_DOCKER_SOCKET=off script link; [ -z "$(ls /run)" ]
        SHOAL_SOCKET=/run/docker.sock script link; [ -z "$(ls /run)" ]

        ln -s other /run/docker.sock; script link; script unlink; [ "$(readlink /run/docker.sock)" = other ]
        rm /run/docker.sock; ln -s /bin/true programs/dockerd; script link; [ -z "$(ls /run)" ]"#;
    engines.sh(ALONE, &format!("unshare --mount bash -exc '{checks}'")).map(drop)
}
