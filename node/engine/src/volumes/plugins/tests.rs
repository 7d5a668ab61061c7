//! Tests the calls that a plugin receives, with a scripted plugin that can hang, fail or return invalid responses.

use std::fs;

use axum::extract::Path as Method;
use serde_json::{Value, json};
use shoal_cluster::TaskId;
use tokio::net::UnixListener;
use tokio::sync::{Semaphore, mpsc};

use super::*;

const FIRST: TaskId = TaskId([1; 16]);
const SECOND: TaskId = TaskId([2; 16]);
const PATIENT: Duration = Duration::from_mins(1);

/// A plugin named `fake`. It answers Mount with the contents of the file `answer`, once `gate` is open.
struct Fake {
    top: tempfile::TempDir,
    /// The Mount and Unmount calls, as the method followed by the id.
    calls: mpsc::UnboundedReceiver<String>,
    gate: Arc<Semaphore>,
}

impl Fake {
    fn start() -> Self {
        let top = tempfile::tempdir().unwrap();
        let (sender, calls) = mpsc::unbounded_channel();
        let gate = Arc::new(Semaphore::new(1));
        let state = (sender, Arc::clone(&gate), top.path().join("answer"));

        let respond = move |Method(method): Method<String>, body: String| async move {
            let (sender, gate, answer) = state;
            let request: Value = serde_json::from_str(&body).unwrap();
            if let Some(id) = request["ID"].as_str() {
                sender.send(format!("{} {id}", method.trim_start_matches("VolumeDriver."))).unwrap();
            }
            match method.as_str() {
                "Plugin.Activate" => json!({ "Implements": ["VolumeDriver"] }).to_string(),
                "VolumeDriver.Capabilities" => json!({ "capabilities": { "scope": "global" } }).to_string(),
                "VolumeDriver.Mount" => gate.acquire().await.map(|_| fs::read_to_string(answer).unwrap()).unwrap(),
                _ => "{}".to_owned(),
            }
        };
        let router = axum::Router::new().route("/{method}", axum::routing::post(respond));
        let listener = UnixListener::bind(top.path().join("fake.sock")).unwrap();
        tokio::spawn(async move { axum::serve(listener, router).await });

        let fake = Self { top, calls, gate };
        fake.answer(&json!({ "Mountpoint": fake.top.path() }).to_string());
        fake
    }

    fn answer(&self, text: &str) {
        fs::write(self.top.path().join("answer"), text).unwrap();
    }

    /// Opens the records as a starting daemon does.
    fn daemon(&self, timeout: Duration) -> Arc<Plugins> {
        let config = PluginConfig { directories: vec![self.top.path().to_owned()], timeout };
        Arc::new(Plugins::open(&self.top.path().join("records"), config).unwrap())
    }

    /// Checks the calls since the last check.
    fn expect(&mut self, expected: &[(&str, TaskId)]) {
        let calls: Vec<String> = std::iter::from_fn(|| self.calls.try_recv().ok()).collect();
        assert_eq!(calls, Vec::from_iter(expected.iter().map(|(method, task)| format!("{method} {task}-0"))));
    }
}

async fn mount(plugins: &Arc<Plugins>, task: TaskId) -> Result<PathBuf, PluginError> {
    let driver = VolumeDriver { name: "fake:latest".to_owned(), options: BTreeMap::new() };
    plugins.mount(task, 0, &VolumeName::new("data").unwrap(), &driver, &BTreeMap::new()).await
}

#[tokio::test]
async fn mounts_are_paired_across_restarts() {
    let mut fake = Fake::start();
    let crashed = fake.daemon(PATIENT);
    mount(&crashed, FIRST).await.unwrap();
    mount(&crashed, SECOND).await.unwrap();
    fake.expect(&[("Mount", FIRST), ("Mount", SECOND)]);

    fake.daemon(PATIENT).release(|task| *task != SECOND).await;
    fake.expect(&[("Unmount", FIRST)]);

    for expected in [&[("Unmount", SECOND)][..], &[]] {
        fake.daemon(PATIENT).release(|_| true).await;
        fake.expect(expected);
    }
}

#[tokio::test]
async fn old_unmount_precedes_new_mount() {
    let mut fake = Fake::start();
    mount(&fake.daemon(PATIENT), FIRST).await.unwrap();

    let rebooted = fake.daemon(PATIENT);
    let (mounted, ()) = tokio::join!(mount(&rebooted, SECOND), rebooted.release(|task| *task == FIRST));
    mounted.unwrap();
    fake.expect(&[("Mount", FIRST), ("Unmount", FIRST), ("Mount", SECOND)]);
}

#[tokio::test]
async fn cancelled_mount_is_unmounted() {
    let mut fake = Fake::start();
    let plugins = fake.daemon(PATIENT);
    fake.gate.forget_permits(1);
    tokio::select! {
        result = mount(&plugins, FIRST) => panic!("the plugin has not answered: {result:?}"),
        _ = fake.calls.recv() => {}
    }

    let released = plugins.release(|_| true);
    fake.gate.add_permits(1);
    released.await;
    fake.expect(&[("Unmount", FIRST)]);
}

#[tokio::test]
async fn hanging_mount_times_out_and_is_unmounted() {
    let mut fake = Fake::start();
    fake.gate.forget_permits(1);

    let error = mount(&fake.daemon(Duration::from_secs(2)), FIRST).await.unwrap_err().to_string();
    assert!(error.contains("cannot mount volume data: volume plugin fake did not answer within 2s"), "{error}");

    fake.daemon(PATIENT).release(|_| true).await;
    fake.expect(&[("Mount", FIRST), ("Unmount", FIRST)]);
}

#[tokio::test]
async fn invalid_responses_are_errors() {
    let mut fake = Fake::start();
    let plugins = fake.daemon(PATIENT);
    let at = |path: &str| json!({ "Mountpoint": path }).to_string();

    for (answer, reason) in [
        ("<html>".to_owned(), "expected a JSON object"),
        (at(&"a".repeat(2 << 20)), "exceeds 1 MiB"),
        ("{}".to_owned(), "not an absolute path"),
        (at("/proc/.."), "not a directory below /"),
        (at("/dev/null"), "not a directory"),
        (at("/no/such/path"), "cannot be opened"),
    ] {
        fake.answer(&answer);
        let error = mount(&plugins, FIRST).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");

        plugins.release(|_| true).await;
        fake.expect(&[("Mount", FIRST), ("Unmount", FIRST)]);
    }

    fake.answer(&json!({ "Err": "disk\u{1b}full" }).to_string());
    assert!(mount(&plugins, FIRST).await.unwrap_err().to_string().ends_with("returned an error: disk full"));
    plugins.release(|_| true).await;
    fake.expect(&[("Mount", FIRST)]);
}

#[tokio::test]
async fn restarted_daemon_reports_known_plugins_at_once() {
    let fake = Fake::start();
    let _silent = UnixListener::bind(fake.top.path().join("a-silent.sock")).unwrap();
    let scope = |states: &PluginStates| states.get("fake")?.scope();

    let mut states = fake.daemon(PATIENT).watch();
    states.wait_for(|states| scope(states).is_some()).await.unwrap();
    assert_eq!(scope(&fake.daemon(PATIENT).watch().borrow()), Some(Scope::Global));
}
