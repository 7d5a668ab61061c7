//! Tests building, committing, importing, pushing and removing images.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::engine::fixture::{ALONE, Engines, MANAGER, WORKER};
use crate::support::harness::Test;
use crate::support::registry::{HOST, Registry};
use crate::support::skip;
use crate::support::{PROGRAM, text, tool};

pub(crate) const TESTS: &[(&str, Test<Engines>)] = &[
    ("stages_arguments_and_cache", stages_arguments_and_cache),
    ("changed_mount_is_not_cached", changed_mount_is_not_cached),
    ("changed_argument_is_not_cached", changed_argument_is_not_cached),
    ("image_matches_dockers_builder", image_matches_dockers_builder),
    ("secrets_leave_no_trace", secrets_leave_no_trace),
    ("steps_are_confined", steps_are_confined),
    ("failures_are_reported", failures_are_reported),
    ("context_is_confined", context_is_confined),
    ("steps_use_networks", steps_use_networks),
    ("services_run_built_images", services_run_built_images),
    ("interrupted_build_leaves_nothing", interrupted_build_leaves_nothing),
    ("missing_and_newer_buildah", missing_and_newer_buildah),
    ("buildx_users_select_the_classic_builder", buildx_users_select_the_classic_builder),
    ("commit_and_import", commit_and_import),
    ("containers_keep_their_images", containers_keep_their_images),
    ("push_and_private_base_image", push_and_private_base_image),
    ("remote_archives_and_search", remote_archives_and_search),
];

const BUILD: &str = "DOCKER_BUILDKIT=0 docker build";
const CURL: &str = "curl --silent --fail-with-body --unix-socket $SHOAL_SOCKET";

/// Returns a script that builds a Dockerfile in the directory `context`.
fn build(flags: &str, dockerfile: &str) -> String {
    format!(
        "mkdir -p context; cat >context/Dockerfile <<'DOCKERFILE'\n{dockerfile}\nDOCKERFILE\n{BUILD} {flags} context"
    )
}

fn stages_arguments_and_cache(engines: &mut Engines) -> Result<()> {
    engines
        .sh(ALONE, "rm -rf context; mkdir context; cd context; touch kept left; echo $'*\\n!kept' >.dockerignore")?;
    let dockerfile = "ARG BASE=box
        FROM 127.0.0.1:9/unused
        FROM ${BASE}:1 AS first
        ARG WORD
        COPY . /context
        RUN --mount=type=cache,target=/cache echo $WORD $(ls -A /context) >/made
        FROM box:1
        COPY --from=first /made /made
        HEALTHCHECK CMD true";
    let script = build("-q -t built:1 -t built:2 --label a=b,c --build-arg WORD=hello", dockerfile);

    let id = engines.sh(ALONE, &script)?;
    engines.prints(ALONE, "docker run --rm built:1 cat /made", "hello kept")?;
    let inspect = "docker inspect -f '{{.Id}} {{.Config.Labels}} {{.Config.Healthcheck.Test}}' built:2";
    engines.prints(ALONE, inspect, &format!("{id} map[a:b,c] [CMD-SHELL true]"))?;
    engines.prints(ALONE, &script, &id)?;

    let cache = format!("{CURL} 'http://node/system/df?type=build-cache' | jq '.BuildCache | length'");
    engines.prints(
        ALONE,
        &format!("{CURL} -X POST http://node/build/prune?keep-storage=9999999999 >&2; {cache}"),
        "1",
    )?;
    engines.prints(ALONE, &format!("DOCKER_BUILDKIT=0 docker builder prune --force >&2; {cache}"), "0")?;
    engines.prints(ALONE, "rm -r context; docker run --rm built:1 cat /made", "hello kept")
}

fn changed_mount_is_not_cached(engines: &mut Engines) -> Result<()> {
    let script = build("-q -t mounted", "FROM box:1\nRUN --mount=type=bind,source=word,target=/word cp /word /made");
    let with_word = |word| engines.sh(ALONE, &format!("mkdir -p context; echo {word} >context/word; {script}"));

    with_word("one")?;
    let id = with_word("two")?;
    engines.prints(ALONE, "docker run --rm mounted cat /made", "two")?;
    ensure!(with_word("two")? == id, "the unchanged step was not cached");
    Ok(())
}

/// Runs a test with the distribution's buildah and with a current buildah.
fn with_each_buildah(engines: &mut Engines, test: impl Fn(&Engines) -> Result<()>) -> Result<()> {
    engines.sh(ALONE, "rm -rf context")?;
    test(engines)?;

    let newer = tool("buildah/bin/buildah");
    if !newer.exists() {
        return skip("conda-forge's buildah is not installed");
    }
    engines.sh(ALONE, "rm -rf context; DOCKER_BUILDKIT=0 docker builder prune --force")?;
    with_buildah(engines, &newer, test)?;
    engines.sh(ALONE, "rm -rf context; DOCKER_BUILDKIT=0 docker builder prune --force").map(drop)
}

fn changed_argument_is_not_cached(engines: &mut Engines) -> Result<()> {
    with_each_buildah(engines, |engines| {
        let mut ids = Vec::new();
        for (flags, default, expected) in
            [("", "a", "a"), ("", "b", "b"), ("--build-arg URL=c", "b", "c"), ("", "a", "a")]
        {
            let dockerfile = format!("FROM box:1\nARG URL={default}\nLABEL url=$URL");
            ids.push(engines.sh(ALONE, &build(&format!("-q -t argued {flags}"), &dockerfile))?);
            engines.prints(ALONE, "docker inspect -f '{{.Config.Labels.url}}' argued", expected)?;
        }
        ensure!(ids[0] == ids[3], "the repeated build was not cached");
        Ok(())
    })
}

fn image_matches_dockers_builder(engines: &mut Engines) -> Result<()> {
    let base = "FROM box:1\nVOLUME /inherited\nSHELL [\"/bin/ash\", \"-c\"]";
    let dockerfile = "FROM with-volume AS first
        ARG WORD=hello
        VOLUME /own
        FROM first
        WORKDIR /of-root
        RUN --mount=type=bind,src=tool,dst=tool mkdir -p /own /inherited; cp tool /own/a; echo $WORD >/inherited/a
        USER 1000
        WORKDIR /app
        COPY . .
        CMD echo $0 $(cat /own/a /inherited/a; stat -c %u . /of-root; ls -A)";
    let files =
        "cd context; echo mounted >tool; chmod u+s tool; touch .env; echo $'.env\\nD*' >Dockerfile.dockerignore";

    with_each_buildah(engines, |engines| {
        engines.sh(ALONE, &build("-t with-volume", base))?;
        engines.sh(ALONE, files)?;
        engines.fails(ALONE, &build("-t matching", dockerfile), "COPY on line 9: \"tool\" would lose its setuid")?;
        engines.sh(ALONE, "chmod u-s context/tool")?;
        engines.sh(ALONE, &build("-t matching", dockerfile))?;

        engines.prints(ALONE, "docker run --rm matching", "/bin/ash mounted hello 1000 0 tool")?;
        engines.prints(ALONE, "docker inspect -f '{{json .Config.Volumes}}' matching", r#"{"/inherited":{},"/own":{}}"#)
    })
}

fn secrets_leave_no_trace(engines: &mut Engines) -> Result<()> {
    let script = "mkdir context; echo marker-of-file >token; printf '%s\\n' 'FROM box:1' 'COPY . /context' \
        'RUN --mount=type=secret,id=a --mount=type=secret,id=B cat /run/secrets/* | tee /dev/stderr | wc -c >/made' \
        >context/Dockerfile
        B=marker-of-variable shoal build -t secretive --secret id=a,src=token --secret id=B context 2>&1";

    with_each_buildah(engines, |engines| {
        let printed = engines.sh(ALONE, script)?;
        ensure!(
            printed.contains("\n******\n") && !printed.contains("marker-of") && !printed.contains("[91m"),
            "{printed}"
        );
        engines.prints(ALONE, "docker run --rm secretive cat /made", "33")?;
        engines.prints(ALONE, "grep -rlsE 'marker-of-(file|variable)' data || true", "")?;
        engines.fails(ALONE, "shoal build --secret id=../a,src=token context", "invalid secret ID")
    })
}

fn steps_are_confined(engines: &mut Engines) -> Result<()> {
    with_each_buildah(engines, |engines| {
        // A host has at most one of the two files that limit swap.
        let step = "FROM box:1\nRUN grep -E ' cgroup2? ro' /proc/mounts && ! grep -E ' cgroup2? rw' /proc/mounts \
            && ! grep -svx 67108864 /sys/fs/cgroup/memory.swap.max \
            && ! grep -svx 134217728 /sys/fs/cgroup/memory/memory.memsw.limit_in_bytes";
        engines.sh(ALONE, &build("--memory 64m", step)).map(drop)
    })?;

    with_buildah(engines, &tool("buildah/bin/buildah"), |engines| {
        let direct = "FROM box:1\nRUN --network=host true";
        for dockerfile in [direct, "FROM box:1 AS a\nONBUILD RUN --network=host true\nFROM a"] {
            engines.fails(ALONE, &build("--network none", dockerfile), "build with --network host")?;
        }
        engines.sh(ALONE, &build("--network host", direct)).map(drop)
    })
}

fn failures_are_reported(engines: &mut Engines) -> Result<()> {
    let output = engines.run(ALONE, &build("-t failed", "FROM box:1\nRUN printf partial >&2; exit 7"))?;
    ensure!(output.status.code() == Some(7) && text(&output).contains("non-zero code: 7"), "{}", text(&output));

    for (flags, dockerfile, expected) in [
        ("-q", "FROM box:1\nCOPY absent /", "no such file"),
        ("", "FROM box:1\nFETCH a", "line 2: unknown instruction: FETCH"),
        ("", "FROM 127.0.0.1:9/absent", "cannot reach registry"),
        ("--target absent", "FROM box:1", "could not be found"),
        ("--network absent", "FROM box:1", "not found"),
        ("--platform linux/s390x", "FROM box:1", "another platform"),
        ("--cgroup-parent a", "FROM box:1", "--cgroup-parent"),
    ] {
        engines.fails(ALONE, &build(&format!("-t failed {flags}"), dockerfile), expected)?;
    }
    engines.prints(ALONE, "docker images -q failed; ls data/images/builder/work", "")
}

fn context_is_confined(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "mkdir -p context outside; echo FROM box:1 >outside/file; ln -s $PWD/outside context/link")?;
    let post = format!("{CURL} --data-binary @- http://node");

    for path in ["build", "images/create?fromSrc=-"] {
        engines.fails(ALONE, &format!("tar -C context -cP ../outside/file | {post}/{path}"), "points outside")?;
        engines.fails(ALONE, &format!("seq 1000 | {post}/{path}"), "tar")?;
    }
    for name in ["link/file", "$PWD/outside/file", "../../../../../../outside/file"] {
        engines.fails(ALONE, &format!("tar -C context -c . | {post}/build?dockerfile={name}"), "Cannot locate")?;
    }

    engines.fails(ALONE, &build("", "FROM box:1\nCOPY link/file /"), "no such file")?;
    engines.fails(ALONE, &build("", "FROM box:1\nRUN --mount=type=bind,src=link,dst=/m cat /m/file"), "mount")?;
    engines.sh(ALONE, "rm -r context outside").map(drop)
}

fn steps_use_networks(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "docker network create building; docker run -d --name source --network building box:1")?;
    let step = "FROM box:1\nRUN ping -c1 source && ping -c1 extra";
    engines.sh(ALONE, &build("--network building --add-host extra:127.0.0.1 --memory 256m", step))?;

    let host = engines.address(ALONE);
    engines
        .sh(ALONE, &build("", &format!("FROM box:1\nRUN ip route | grep default && ! ip address | grep {host}/")))?;
    engines.sh(ALONE, &build("--network host", &format!("FROM box:1\nRUN ip address | grep {host}/")))?;
    engines.sh(ALONE, "docker rm -f source; docker network rm building").map(drop)
}

fn services_run_built_images(engines: &mut Engines) -> Result<()> {
    let name = "127.0.0.1:9/app";
    let version = |word| build(&format!("-t {name}"), &format!("FROM box:1\nRUN echo {word} >/made"));
    let runs_everywhere = |word| {
        let read = "docker exec $(docker ps -q --filter name=built-app) cat /made";
        [MANAGER, WORKER].into_iter().try_for_each(|node| engines.soon(node, read, word))
    };

    engines.sh(MANAGER, &version("one"))?;
    engines.sh(
        MANAGER,
        &format!("docker service create -d --name built-app --mode global --update-parallelism 0 {name}"),
    )?;
    runs_everywhere("one")?;

    engines.sh(MANAGER, &version("two"))?;
    engines.sh(MANAGER, &format!("docker service update -d --image {name} built-app"))?;
    runs_everywhere("two")?;

    let pinned = engines.sh(WORKER, &format!("{} | grep -o '[^ ]*@sha256:.*'", version("three")))?;
    engines.soon(MANAGER, &format!("docker service update -d --image {pinned} built-app"), "built-app")?;
    runs_everywhere("three")?;
    engines.sh(MANAGER, "docker service rm built-app").map(drop)
}

fn interrupted_build_leaves_nothing(engines: &mut Engines) -> Result<()> {
    let step = format!("sleep 600.{}", std::process::id());
    let running = format!("pgrep -cfx '{step}' || true");
    let start = build("", &format!("FROM box:1\nRUN {step}"));
    engines.sh(ALONE, "rm -f build.*")?;

    for kills_daemon in [false, true] {
        let script = format!("exec &>build.log; ( {start} & echo $! >build.pid; wait $! || echo failed >build.end ) &");
        engines.sh(ALONE, &script)?;
        engines.soon(ALONE, &running, "1")?;
        let id = engines.sh(ALONE, "ls data/images/builder/work")?;

        if kills_daemon {
            engines.host(ALONE).signal(Signal::SIGKILL)?;
            engines.restart(ALONE)?;
        } else {
            engines.sh(ALONE, "kill -KILL $(cat build.pid)")?;
        }

        engines.soon(ALONE, "cat build.end; rm build.end", "failed")?;
        engines.soon(ALONE, &running, "0")?;
        let remains = format!(
            "cd data/images/builder; ls work; jq '.[]' cache/storage/overlay-containers/*containers.json
            shopt -s nullglob; echo /sys/fs/cgroup/{{,*/}}shoal-build-{id:.15}?; grep $PWD /proc/mounts || true"
        );
        engines.soon(ALONE, &remains, "")?;
    }
    Ok(())
}

/// Runs a test while the node outside the cluster uses another buildah binary.
fn with_buildah(engines: &mut Engines, buildah: &Path, test: impl FnOnce(&Engines) -> Result<()>) -> Result<()> {
    let wrapper = engines.hosts.path("shoal-with-buildah");
    fs::write(&wrapper, format!("#!/bin/sh\nSHOAL_BUILDAH={} exec {PROGRAM} \"$@\"\n", buildah.display()))?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;

    engines.hosts.hosts[ALONE].program = wrapper;
    let result = engines.restart(ALONE).and_then(|()| test(engines));

    engines.hosts.hosts[ALONE].program = PROGRAM.into();
    engines.restart(ALONE).and(result)
}

fn missing_and_newer_buildah(engines: &mut Engines) -> Result<()> {
    let dockerfile = "FROM box:1\nRUN <<END\nping -c1 localhost && echo new >/made\nEND\nCOPY --link Dockerfile /";
    let script = build("-t modern --label 'price=$five'", dockerfile);
    if engines.sh(ALONE, "buildah --version")?.contains("version 1.28") {
        engines.fails(ALONE, &script, "here-document requires buildah 1.33")?;
        engines.fails(ALONE, &build("", "FROM box:1\nCOPY --link Dockerfile /"), "install a newer buildah")?;
    }

    // The node looks for buildah at each build, so installing it needs no restart.
    let link = engines.hosts.path("buildah");
    with_buildah(engines, &link, |engines| {
        engines.fails(ALONE, &script, "apt install buildah")?;

        let newer = tool("buildah/bin/buildah");
        if !newer.exists() {
            return skip("conda-forge's buildah is not installed");
        }
        std::os::unix::fs::symlink(newer, &link)?;
        engines.sh(ALONE, &script)?;
        engines.prints(ALONE, "docker inspect -f '{{.Config.Labels.price}}' modern", "$five")?;
        engines.prints(ALONE, "docker run --rm modern cat /made", "new")
    })
}

fn buildx_users_select_the_classic_builder(engines: &mut Engines) -> Result<()> {
    let plugin = tool("buildx/bin/docker-buildx");
    if !plugin.exists() {
        return skip("buildx is not installed");
    }

    engines.sh(ALONE, &format!("mkdir -p buildx/cli-plugins; ln -sf {} buildx/cli-plugins/", plugin.display()))?;
    let with_buildx = |script: &str| format!("export DOCKER_CONFIG=$PWD/buildx; {script}");
    engines.sh(ALONE, &with_buildx(&build("-t classic", "FROM box:1\nCMD echo classic")))?;
    engines.prints(ALONE, "docker run --rm classic", "classic")?;

    let warnings = "(shoal doctor 2>&1 || true) | grep -c 'buildx is installed' || true";
    engines.prints(ALONE, &with_buildx(&format!("unset DOCKER_BUILDKIT; {warnings}")), "1")?;
    engines.prints(ALONE, &with_buildx(&format!("export DOCKER_BUILDKIT=0; {warnings}")), "0")?;

    // The fix adds its line once, and the next login builds an image that the node can run.
    let as_user = "mkdir -p user; export HOME=$PWD/user SHELL=/bin/sh; unset DOCKER_BUILDKIT SUDO_USER";
    let fix = "shoal doctor --fix-buildx >/dev/null";
    engines.prints(ALONE, &format!("{as_user}; {fix}; {fix}; grep -c DOCKER_BUILDKIT user/.profile"), "1")?;
    let login = format!("{as_user}; . user/.profile; echo CMD echo fixed >>context/Dockerfile");
    engines
        .sh(ALONE, &with_buildx(&format!("{login}; [ $DOCKER_BUILDKIT = 0 ] && docker build -t classic context")))?;
    engines.prints(ALONE, "docker run --rm classic", "fixed")?;

    // Without the variable, buildx runs BuildKit in a container.
    engines.prints(ALONE, &with_buildx("docker buildx inspect | awk '/^Driver:/ { print $2 }'"), "docker-container")
}

fn commit_and_import(engines: &mut Engines) -> Result<()> {
    engines.sh(WORKER, "docker run -d --name changed -e A=1 box:1")?;
    engines.sh(WORKER, "docker exec changed sh -c 'rm /data/seed; touch /data/new'")?;
    engines.fails(WORKER, "docker commit -c 'RUN true' changed", "not a valid change command")?;
    engines.sh(WORKER, "docker commit -m note -c 'ENV B=${A}2' -c 'CMD echo $B $(ls /data)' changed committed")?;

    engines.prints(WORKER, "docker inspect -f '{{.State.Status}}' changed", "running")?;
    engines.prints(WORKER, "docker run --rm committed", "12 new")?;
    engines.prints(WORKER, "docker history --format '{{.Comment}}' committed", "note")?;
    engines.sh(WORKER, &build("", "FROM committed\nRUN test $(ls /data) = new"))?;

    engines.sh(WORKER, "docker export changed | gzip -1 | docker import -c 'CMD ls /data' - imported:1")?;
    engines.prints(WORKER, "docker run --rm imported:1", "new")?;

    // An image that is saved by its ID has no name.
    let save = "docker save $(docker images -q --no-trunc imported) | tar -xO manifest.json | jq -c '.[].RepoTags'";
    engines.prints(WORKER, save, "[]")
}

fn containers_keep_their_images(engines: &mut Engines) -> Result<()> {
    let id = engines.sh(ALONE, "docker commit -c 'LABEL held=1' $(docker create box:1) held")?;
    engines.sh(ALONE, "docker run -d --name holder held")?;
    let prune = "docker image prune -af --filter label=held >&2; docker images -aq --no-trunc --filter label=held";

    engines.prints(ALONE, prune, &id)?;
    engines.fails(ALONE, "docker rmi held", "must be forced")?;
    engines.fails(ALONE, &format!("docker rmi -f {id}"), "cannot be forced")?;
    engines.prints(ALONE, "docker rmi -f held", "Untagged: held:latest")?;

    engines.restart(ALONE)?;
    engines.prints(ALONE, prune, &id)?;
    engines.sh(ALONE, "docker restart -t 0 holder; docker exec holder cat /data/seed; docker rm -f holder")?;
    engines.soon(ALONE, prune, "")
}

fn push_and_private_base_image(engines: &mut Engines) -> Result<()> {
    if !Registry::is_installed() {
        return skip("docker-registry or skopeo is not installed");
    }

    let registry = Registry::start(&engines.host(ALONE).node.namespace, engines.hosts.path("registry"))?;
    let logged_in = |script: &str| format!("export DOCKER_CONFIG={}; {script}", registry.directory.display());
    let name = format!("{HOST}/team/app");
    engines.sh(ALONE, &build(&format!("-t {name}:1 -t {name}:2"), "FROM box:1\nRUN touch /pushed"))?;

    engines.fails(ALONE, &format!("docker push {name}:1"), "refuses access")?;
    engines.fails(ALONE, &format!("docker push {name}:3"), "does not exist locally")?;
    let pushed = engines.sh(ALONE, &logged_in(&format!("docker push --all-tags {name}")))?;
    ensure!(pushed.contains("Pushed") && pushed.contains("already exists") && pushed.contains("2: digest"), "{pushed}");

    let copy = format!("skopeo --insecure-policy copy --src-tls-verify=false docker://{name}:1 oci:copied");
    engines.sh(ALONE, &logged_in(&format!("{copy}; docker rmi {name}:1 {name}:2")))?;
    engines.sh(ALONE, &logged_in(&build("", &format!("FROM {name}:2\nRUN ls /pushed")))).map(drop)
}

fn remote_archives_and_search(engines: &mut Engines) -> Result<()> {
    let serve = r#"mkdir -p site/v1; cd site
        echo '{"results":[{"name":"liked","star_count":5},{"name":"other"}]}' >v1/search
        echo $'FROM scratch\nLABEL remote=1' >Dockerfile; tar -czf context.tgz Dockerfile
        docker run -d --network host -v $PWD:/site box:1 httpd -f -p 127.0.0.1:5080 -h /site"#;
    engines.sh(ALONE, serve)?;
    engines.soon(ALONE, "docker search --filter stars=3 --format '{{.Name}}' 127.0.0.1:5080/web", "liked")?;

    let url = "http://127.0.0.1:5080/context.tgz";
    let query = format!("t=remote&remote={url}&dockerfile=Dockerfile&dockerfile=ignored");
    engines.sh(ALONE, &format!("docker import {url}; {CURL} -X POST 'http://node/build?{query}'"))?;
    engines.prints(ALONE, "docker inspect -f '{{.Config.Labels.remote}}' remote", "1")?;
    engines.fails(ALONE, &format!("docker import {url}.absent"), "404")
}
