//! Tests `docker cp`, `diff` and `export`, and attached clients that read slowly.

use anyhow::Result;

use crate::engine::fixture::{ALONE, Engines, MANAGER, WORKER};
use crate::support::harness::Test;

pub(crate) const TESTS: &[(&str, Test<Engines>)] = &[
    ("copies_work_in_every_state", copies_work_in_every_state),
    ("paths_follow_docker_rules", paths_follow_docker_rules),
    ("copies_respect_mounts", copies_respect_mounts),
    ("bad_archives_are_rejected", bad_archives_are_rejected),
    ("links_stay_in_the_container", links_stay_in_the_container),
    ("changes_are_listed_and_exported", changes_are_listed_and_exported),
    ("tasks_on_other_nodes_are_reached", tasks_on_other_nodes_are_reached),
    ("slow_client_gets_every_byte", slow_client_gets_every_byte),
    ("nested_cgroups_are_removed", nested_cgroups_are_removed),
];

/// Starts a script in a new directory.
fn fresh(script: &str) -> String {
    format!("cd \"$(mktemp -d -p \"$PWD\")\"; {script}")
}

fn copies_work_in_every_state(engines: &mut Engines) -> Result<()> {
    let script = r#"
        long=$(printf 'n%.0s' {1..150})
        mkdir -p tree/$long; head -c 300000 /dev/urandom >tree/$long/big; echo text >tree/file
        ln tree/file tree/hard; ln -s $long/big tree/link; mkfifo tree/fifo
        chown 12:34 tree/file; chmod 4750 tree/file; find tree -exec touch -h -d 2020-02-02 {} +
        list() { (cd $1; find . -printf '%p %M %n %U:%G %l %TY\n' | sort; cksum $long/big); }

        docker create --name c -v /data box:1 >/dev/null
        for step in inspect start pause unpause kill; do
            docker $step c >/dev/null
            for top in tmp data; do
                docker cp tree c:/$top/$step
                mkdir -p $top; docker cp c:/$top/$step - | tar xp -C $top
                diff <(list tree) <(list $top/$step)
            done
        done
        docker start c >/dev/null; docker exec c cat /tmp/inspect/file /data/kill/hard"#;
    engines.prints(ALONE, &fresh(script), "text\ntext")
}

fn paths_follow_docker_rules(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "docker run --name c box:1 sh -c 'mkdir /d; echo x >/d/f; ln -s ../d /tmp/l; ln -s o /o'")?;
    for (path, names) in [("/d", "d/ d/f"), ("d/.", "./ ./f"), ("/tmp/l", "l"), ("/tmp/l/", "l/ l/f")] {
        engines.prints(ALONE, &format!("docker cp c:{path} - | tar t | xargs"), names)?;
    }

    let copies = "docker cp -L c:/tmp/l a; docker cp c:/d/. b; docker cp c:/ all; docker cp a/f c:/tmp/l/g
        docker cp c:/d/g .; cat a/f b/f all/d/f g | xargs";
    engines.prints(ALONE, &fresh(copies), "x x x x")?;

    engines.fails(ALONE, "docker cp c:/missing -", "/missing")?;
    engines.fails(ALONE, "docker cp c:/d/f/ -", "not a directory")?;
    engines.fails(ALONE, "docker cp c:/o -", "symbolic links")?;

    let owned = "touch f; docker create --name u -u 5:6 -w /app box:1 stat -c %u:%g f >/dev/null
        docker cp -a f u:/app/; docker start -a u";
    engines.prints(ALONE, &fresh(owned), "5:6")
}

fn copies_respect_mounts(engines: &mut Engines) -> Result<()> {
    let create = "mkdir ro; echo kept >bound
        docker create --name c --read-only -v /bin -v $PWD/ro:/ro:ro -v $PWD/bound:/bin/bound:ro box:1";
    engines.sh(ALONE, &fresh(create))?;

    for step in ["inspect", "start"] {
        // The container starts only if the first copy did not keep the volume from being filled.
        engines.sh(ALONE, &fresh(&format!("docker {step} c; touch f; docker cp f c:/bin")))?;
        for (target, error) in [("/tmp", "read-only"), ("/ro", "read-only"), ("/bin/bound", "mount point")] {
            engines.fails(ALONE, &fresh(&format!("touch f; docker cp f c:{target}")), error)?;
        }
        engines.prints(ALONE, "docker cp c:/bin/bound - | tar xO", "kept")?;
        engines.fails(ALONE, "docker cp c:/proc/version -", "/proc/version")?;
    }
    Ok(())
}

fn bad_archives_are_rejected(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "docker create --name c box:1")?;
    for (archive, error) in [
        ("touch f; tar cP --transform s,f,../f, f", "outside the destination"),
        ("seq 1000", "not a tar archive"),
        ("seq 10000 >f; tar cf all f; head -c 2000 all", "truncated"),
        ("tar c -C /dev null", "device nodes"),
        ("touch bin; tar c bin", "cannot overwrite directory"),
    ] {
        engines.fails(ALONE, &fresh(&format!("{archive} | docker cp - c:/")), error)?;
    }
    engines.prints(ALONE, &fresh("echo x >f; tar cz f | docker cp - c:/; docker cp c:/f - | tar xO"), "x")
}

/// The container keeps replacing a directory with a link, whose target exists only in the test's directory.
fn links_stay_in_the_container(engines: &mut Engines) -> Result<()> {
    let script = r#"
        mkdir outside d; echo private >outside/private; touch d/{1..50}; tar cf files d/*
        swap="cd /data; while :; do mkdir d; rm -rf d; ln -s $PWD/outside d; rm -rf d; done 2>/dev/null"
        docker run -d --name c -v /data box:1 sh -c "$swap" >/dev/null
        for round in {1..15}; do
            docker cp - c:/data <files || :
            docker cp c:/data - >>copies || :
        done

        for target in $PWD/outside ../../../../../../../../..$PWD/outside; do
            ln -sfn $target link; docker cp link c:/tmp/
            tar c --transform s,^d,link, d/1 | docker cp - c:/tmp || :
            docker cp c:/tmp/link/private - >>copies || :
        done
        ls outside; test -s copies; grep -c private copies || :"#;
    engines.prints(ALONE, &fresh(script), "private\n0")
}

fn changes_are_listed_and_exported(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "docker create --name c -v /data box:1")?;
    engines.prints(ALONE, "docker diff c; docker start c; docker diff c", "c")?;
    engines.sh(ALONE, "docker exec c sh -c 'mkdir -p /new/old; touch /data/hidden; rm /bin/vi'")?;

    for step in ["inspect", "kill"] {
        engines.sh(ALONE, &format!("docker {step} c"))?;
        engines.prints(ALONE, "docker diff c | xargs", "C /bin D /bin/vi A /new A /new/old")?;
        let exported = "docker export c | tar t | grep -E '^(data|new|proc|bin/vi$|bin/sh$)' | xargs";
        engines.prints(ALONE, exported, "bin/sh data/ data/seed new/ new/old/ proc/")?;
    }

    let replace =
        "docker run --name d $(docker commit c) sh -c 'rm -r /new; mkdir -p /new/next'; docker diff d | xargs";
    engines.prints(ALONE, replace, "C /new D /new/old A /new/next")?;
    engines.prints(ALONE, "docker run --rm $(docker commit d) sh -c 'test -e /bin/vi || ls /new'", "next")
}

fn tasks_on_other_nodes_are_reached(engines: &mut Engines) -> Result<()> {
    let create = "docker service create -d --name copied --constraint node.role==worker --restart-condition none \
        --mount dst=/data box:1";
    engines.sh(MANAGER, create)?;
    engines.soon(MANAGER, "docker service ps copied --format '{{.CurrentState}}' | cut -c1-7", "Running")?;
    let task = engines.sh(WORKER, "docker ps -q --filter name=copied")?;

    let copy = format!(
        "seq 200000 >f; docker cp f {task}:/data; docker cp f {task}:/tmp; docker cp {task}:/data/f g; cmp f g
        docker exec {task} stat -c %u /data/f"
    );
    engines.prints(MANAGER, &fresh(&copy), "0")?;
    engines.fails(MANAGER, &format!("seq 500000 | docker cp - {task}:/tmp"), "not a tar archive")?;

    engines.sh(WORKER, &format!("docker stop {task}"))?;
    engines.prints(MANAGER, &format!("docker cp {task}:/tmp/f - | tar xO | tail -1"), "200000")?;
    engines.prints(MANAGER, &format!("docker diff {task} | grep tmp/"), "A /tmp/f")?;
    engines.sh(MANAGER, "docker service rm copied").map(drop)
}

fn slow_client_gets_every_byte(engines: &mut Engines) -> Result<()> {
    let script = "head -c 4000000 /dev/urandom >sent
        docker run --rm -v $PWD/sent:/sent box:1 cat /sent | (sleep 2; cmp - sent)";
    engines.sh(ALONE, &fresh(script)).map(drop)
}

fn nested_cgroups_are_removed(engines: &mut Engines) -> Result<()> {
    let nest = "cd /sys/fs/cgroup; cd pids; mkdir -p a/b && echo 1 >a/b/cgroup.procs && echo nested";
    engines.prints(ALONE, &format!("docker run --name c --privileged box:1 sh -c '{nest}'"), "nested")?;
    engines.prints(ALONE, "find /sys/fs/cgroup -name $(docker inspect -f '{{.Id}}' c) || :", "")
}
