//! Tests a container's lifecycle: output, exits, start failures, stopping, limits and removal.

use std::assert_matches;
use std::time::{Duration, Instant};

use shoal_containers::{ContainerSpec, ContainerState, FailureKind, Lease, Limits, StartError};

use super::Case;
use super::lab::{Lab, output, until_output, within};

pub(crate) const CASES: &[Case] = cases![
    output_and_success_are_reported,
    exit_code_is_reported,
    fatal_signal_is_reported,
    bad_commands_get_docker_exit_codes,
    bad_user_or_directory_is_reported,
    missing_layer_is_reported,
    start_error_is_also_in_the_exit,
    stop_allows_a_graceful_exit,
    stop_kills_after_the_grace_period,
    unstarted_container_can_be_stopped,
    cancelled_creation_can_be_removed,
    expired_lease_stops_the_container,
    oom_kill_is_reported,
    fork_bomb_is_limited_and_removed,
    duplicate_id_is_rejected,
    twenty_containers_start_concurrently,
    container_uses_one_daemon_descriptor,
    five_hundred_layers_are_mounted
];

fn output_and_success_are_reported(lab: &Lab) {
    let (exit, text) = lab.run(&lab.spec("echo", "echo out; echo err >&2; printf end"));
    assert_eq!((exit.code, exit.signal, exit.oom, exit.error), (0, None, false, None));
    assert!(exit.started_at_ms > 0 && exit.finished_at_ms >= exit.started_at_ms);
    for word in ["out\n", "err\n", "end"] {
        assert!(text.contains(word), "{text}");
    }
}

/// When a task is stopped during creation, the node drops the `create` future and removes the container.
fn cancelled_creation_can_be_removed(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        for timeout_ms in [0, 1, 5, 20] {
            let spec = lab.spec("dropped", "sleep 1000");
            let creation = tokio::time::timeout(Duration::from_millis(timeout_ms), runtime.create(&spec));
            // The result must be the same whether or not the creation finished in time.
            let _ = within(creation).await;
            runtime.remove("dropped").await.unwrap();
            assert!(runtime.list().is_empty() && runtime.status("dropped").is_none());
            assert!(!lab.state_dir().join("containers/dropped").exists());
        }

        runtime.create(&lab.spec("dropped", "exit 0")).await.unwrap();
        runtime.remove("dropped").await.unwrap();
    });
}

/// A container runs while its lease file is touched. Then it gets its stop signal, and later SIGKILL.
fn expired_lease_stops_the_container(lab: &Lab) {
    let file = lab.top().join("lease");
    let touch = || std::fs::write(&file, "").unwrap();
    let spec = |id: &str, script: &str| {
        let lease = Lease { file: file.clone(), timeout_ms: 2_500, signal: libc::SIGTERM, grace_ms: 1_000 };
        ContainerSpec { lease: Some(lease), ..lab.spec(id, script) }
    };

    lab.block_on(async {
        let runtime = lab.open().await;
        touch();
        for (id, script) in [
            ("willing", "trap 'exit 3' TERM; echo up; while :; do sleep 0.1; done"),
            ("deaf", "trap '' TERM; echo up; while :; do sleep 0.1; done"),
        ] {
            runtime.create(&spec(id, script)).await.unwrap();
            runtime.start(id).await.unwrap();
            until_output(&runtime, id, "up").await;
        }

        for _ in 0..10 {
            tokio::time::sleep(Duration::from_millis(500)).await;
            touch();
        }
        let running = |id: &str| matches!(runtime.status(id).unwrap().state, ContainerState::Running { .. });
        assert!(running("willing") && running("deaf"), "renewals must keep containers running beyond the timeout");

        let last = Instant::now();
        let exit = within(runtime.wait("willing")).await.unwrap();
        assert_eq!((exit.code, exit.signal), (3, None));
        assert!(last.elapsed() > Duration::from_secs(2), "{:?}", last.elapsed());
        let exit = within(runtime.wait("deaf")).await.unwrap();
        assert_eq!((exit.code, exit.signal), (137, Some(9)));
        for id in ["willing", "deaf"] {
            assert!(runtime.status(id).unwrap().exit_acknowledged, "an exit caused by the lease needs no report");
            runtime.remove(id).await.unwrap();
        }
    });
}

fn exit_code_is_reported(lab: &Lab) {
    let (exit, _) = lab.run(&lab.spec("seven", "exit 7"));
    assert_eq!((exit.code, exit.signal, exit.error), (7, None, None));
}

fn fatal_signal_is_reported(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        runtime.create(&lab.spec("killed", "echo up; sleep 1000")).await.unwrap();
        runtime.start("killed").await.unwrap();
        until_output(&runtime, "killed", "up").await;

        let waiting = tokio::spawn({
            let runtime = runtime.clone();
            async move { runtime.wait("killed").await }
        });
        runtime.signal("killed", libc::SIGKILL).await.unwrap();
        let exit = within(waiting).await.unwrap().unwrap();
        assert_eq!((exit.code, exit.signal, exit.oom), (137, Some(9), false));
        assert_eq!(runtime.wait("killed").await.unwrap(), exit, "a second wait must return the same exit");

        runtime.signal("killed", libc::SIGTERM).await.unwrap();
        runtime.remove("killed").await.unwrap();
        runtime.remove("killed").await.unwrap();
    });
}

/// Creates and starts a container, and returns the kind, exit code and message of the first error.
fn failure(lab: &Lab, spec: &ContainerSpec) -> (Option<FailureKind>, i32, String) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let result = match runtime.create(spec).await {
            Ok(_) => runtime.start(&spec.id).await,
            Err(error) => Err(error),
        };
        let error = result.expect_err("the container must not start");

        runtime.remove(&spec.id).await.unwrap();
        let kind = if let StartError::Failed { kind, .. } = &error { Some(*kind) } else { None };
        (kind, error.exit_code(), error.to_string())
    })
}

fn bad_commands_get_docker_exit_codes(lab: &Lab) {
    let cases = [
        ("foo", 127, "executable \"foo\" not found in $PATH"),
        ("/bin/foo", 127, "executable \"/bin/foo\" not found"),
        ("/etc/passwd/x", 127, "not found"),
        ("not-executable", 126, "executable \"not-executable\": permission denied"),
        ("/etc", 126, "is not a regular file"),
        ("no-interpreter", 127, "interpreter or dynamic loader is missing"),
        ("not-a-program", 126, "exec format error"),
    ];

    for (command, code, message) in cases {
        let spec = ContainerSpec { args: vec![command.to_owned()], ..lab.spec("bad", "") };
        let (_, found, text) = failure(lab, &spec);
        assert_eq!((found, text.contains(message)), (code, true), "{command}: {found} {text}");
    }
}

fn bad_user_or_directory_is_reported(lab: &Lab) {
    let (kind, code, text) =
        failure(lab, &ContainerSpec { user: "nobody-here".to_owned(), ..lab.spec("user", "true") });
    assert_eq!((kind, code), (Some(FailureKind::User), 125));
    assert!(text.contains("unable to find user nobody-here"), "{text}");

    let (kind, code, text) = failure(lab, &ContainerSpec { cwd: "/etc/passwd".to_owned(), ..lab.spec("cwd", "true") });
    assert_eq!((kind, code), (Some(FailureKind::WorkingDirectory), 126));
    assert!(text.contains("working directory \"/etc/passwd\""), "{text}");

    let (exit, text) =
        lab.run(&ContainerSpec { cwd: "/new/dir".to_owned(), ..lab.spec("cwd", "readlink /proc/self/cwd") });
    assert_eq!((exit.code, text.as_str()), (0, "/new/dir\n"), "a missing directory must be created, as in Docker");
}

fn missing_layer_is_reported(lab: &Lab) {
    let mut spec = lab.spec("layer", "true");
    spec.layers.push(lab.top().join("missing"));
    let (kind, _, text) = failure(lab, &spec);
    assert_eq!(kind, Some(FailureKind::Rootfs));
    assert!(text.contains("missing") && text.contains("load the image again"), "{text}");
}

fn start_error_is_also_in_the_exit(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let spec = ContainerSpec { args: vec!["no-interpreter".to_owned()], ..lab.spec("exec", "") };
        runtime.create(&spec).await.unwrap();

        let message = runtime.start("exec").await.unwrap_err().to_string();
        let exit = within(runtime.wait("exec")).await.unwrap();
        assert_eq!((exit.code, exit.error), (127, Some(message)));
        assert_matches!(runtime.start("exec").await, Err(StartError::NotCreated(_)));
        runtime.remove("exec").await.unwrap();
    });
}

fn stop_allows_a_graceful_exit(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let script = "trap 'echo bye; exit 3' TERM; echo up; while :; do sleep 0.05; done";
        runtime.create(&lab.spec("willing", script)).await.unwrap();
        runtime.start("willing").await.unwrap();
        until_output(&runtime, "willing", "up").await;

        let exit = runtime.stop("willing", libc::SIGTERM, Duration::from_secs(50)).await.unwrap();
        assert_eq!((exit.code, exit.signal), (3, None));
        assert!(output(&runtime, "willing").await.contains("bye"));
        runtime.remove("willing").await.unwrap();
    });
}

fn stop_kills_after_the_grace_period(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        runtime.create(&lab.spec("stubborn", "trap '' TERM; echo up; while :; do sleep 0.05; done")).await.unwrap();
        runtime.start("stubborn").await.unwrap();
        until_output(&runtime, "stubborn", "up").await;

        let begin = Instant::now();
        let exit = runtime.stop("stubborn", libc::SIGTERM, Duration::from_millis(300)).await.unwrap();
        assert_eq!((exit.code, exit.signal), (137, Some(9)));
        assert!(begin.elapsed() >= Duration::from_millis(300));
        runtime.remove("stubborn").await.unwrap();
    });
}

fn unstarted_container_can_be_stopped(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let created = runtime.create(&lab.spec("created", "true")).await.unwrap();
        assert_eq!(runtime.status("created").unwrap().state, ContainerState::Created { pid: created.pid });

        let exit = runtime.stop("created", libc::SIGTERM, Duration::from_secs(50)).await.unwrap();
        assert_eq!((exit.signal, exit.started_at_ms), (Some(9), 0));
        runtime.remove("created").await.unwrap();

        runtime.create(&lab.spec("created", "true")).await.unwrap();
        runtime.remove("created").await.unwrap();
    });
}

fn oom_kill_is_reported(lab: &Lab) {
    let limits = Limits { memory_bytes: Some(32 * 1024 * 1024), ..Limits::default() };
    let spec = ContainerSpec { limits, ..lab.spec("hungry", "x=aaaaaaaa; while :; do x=$x$x; done") };
    let (exit, _) = lab.run(&spec);
    assert_eq!((exit.code, exit.signal, exit.oom), (137, Some(9), true));

    let limits = Limits {
        memory_bytes: Some(32 * 1024 * 1024),
        nano_cpus: Some(500_000_000),
        pids_max: Some(20),
        ..Limits::default()
    };
    let (exit, _) = lab.run(&ContainerSpec { limits, ..lab.spec("modest", "true") });
    assert_eq!((exit.code, exit.oom), (0, false));
}

fn fork_bomb_is_limited_and_removed(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let limits = Limits { pids_max: Some(50), ..Limits::default() };
        let script = "echo up; b() { b & b & sleep 1000; }; while :; do b; done";
        runtime.create(&ContainerSpec { limits, ..lab.spec("bomb", script) }).await.unwrap();
        runtime.start("bomb").await.unwrap();
        until_output(&runtime, "bomb", "up").await;

        tokio::time::sleep(Duration::from_millis(300)).await;
        within(runtime.remove("bomb")).await.unwrap();
    });
}

fn duplicate_id_is_rejected(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let spec = lab.spec("twin", "sleep 1000");
        let (one, two) = tokio::join!(runtime.create(&spec), runtime.create(&spec));
        assert!(one.is_ok() != two.is_ok());
        assert_matches!(one.and(two), Err(StartError::Exists(id)) if id == "twin");

        runtime.remove("twin").await.unwrap();
        assert_matches!(runtime.start("twin").await, Err(StartError::Missing(_)));
        assert!(runtime.wait("twin").await.is_err());
    });
}

/// A node with hundreds of tasks must have descriptors left for clients that read logs.
fn container_uses_one_daemon_descriptor(lab: &Lab) {
    let open = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    lab.block_on(async {
        let runtime = lab.open().await;
        let ids = ["first", "second", "third", "fourth", "fifth"];
        let mut counts = Vec::new();
        for id in ids {
            runtime.create(&lab.spec(id, "sleep 1000")).await.unwrap();
            runtime.start(id).await.unwrap();
            counts.push(open());
        }

        // The first container also opens shared descriptors, such as the one for signals, so it is the baseline.
        assert!(counts[4] <= counts[0] + 4, "{counts:?}");
        for id in ids {
            runtime.remove(id).await.unwrap();
        }
    });
}

fn twenty_containers_start_concurrently(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let mut starts = tokio::task::JoinSet::new();
        for number in 0..20 {
            let runtime = runtime.clone();
            let spec = lab.spec(&format!("many-{number}"), "echo here; exit 5");
            starts.spawn(async move {
                runtime.create(&spec).await.unwrap();
                runtime.start(&spec.id).await.unwrap();
                let exit = within(runtime.wait(&spec.id)).await.unwrap();
                let text = output(&runtime, &spec.id).await;
                runtime.remove(&spec.id).await.unwrap();
                (exit.code, text)
            });
        }

        for (code, text) in starts.join_all().await {
            assert_eq!((code, text.as_str()), (5, "here\n"));
        }
    });
}

fn five_hundred_layers_are_mounted(lab: &Lab) {
    let layers = lab.top().join("layers: with, odd=characters\\");
    let mut spec = lab.spec("layers", "cat /file; ls /many | while read name; do echo $name; done");
    for number in 0..499 {
        let layer = layers.join(format!("{number}"));
        std::fs::create_dir_all(layer.join("many")).unwrap();
        std::fs::write(layer.join("many").join(format!("{number}")), "").unwrap();
        std::fs::write(layer.join("file"), format!("{number}\n")).unwrap();
        spec.layers.push(layer);
    }

    spec.layers.remove(1);
    spec.layers.insert(0, spec.layers[5].clone());

    let (exit, text) = lab.run(&spec);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!((exit.code, lines[0], lines.len()), (0, "498", 499));
}
