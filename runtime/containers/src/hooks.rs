//! Finds out which hook has failed, which libcontainer does not report.
//!
//! Each hook runs through `shim <bundle> hook`, which records the program and then executes it. A last hook without a
//! program removes the record.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use serde_json::{Value, json};

use super::bundle;
use super::protocol::Failure;

/// The stages whose hooks run while the container is created. They can all reach the bundle.
const STAGES: [&str; 3] = ["prestart", "createRuntime", "createContainer"];

/// Wraps the hooks in an OCI configuration.
pub(super) fn wrap(config: &mut Value, bundle: &Path) {
    let wrapper = [json!("shoal"), json!("shim"), json!(bundle), json!("hook")];
    for stage in STAGES {
        let Some(hooks) = config.pointer_mut(&format!("/hooks/{stage}")).and_then(Value::as_array_mut) else {
            continue;
        };
        for hook in hooks.iter_mut() {
            let arguments = hook["args"].as_array().into_iter().flatten();
            hook["args"] = wrapper.iter().chain([&hook["path"]]).chain(arguments).cloned().collect();
            hook["path"] = json!("/proc/self/exe");
        }
        hooks.push(json!({ "path": "/proc/self/exe", "args": wrapper }));
    }
}

/// Records a hook and executes it. `arguments` start with the program's name.
pub(super) fn run(
    bundle: &Path,
    program: Option<OsString>,
    mut arguments: impl Iterator<Item = OsString>,
) -> io::Result<()> {
    let record = bundle.join(bundle::RUNNING_HOOK);
    let Some(program) = program else { return fs::remove_file(record) };
    fs::write(record, program.as_bytes())?;

    let name = arguments.next().unwrap_or_else(|| program.clone());
    Err(Command::new(program).arg0(name).args(arguments).exec())
}

/// Adds the hook that was running to the failure of a container's creation.
pub(super) fn explain(failure: Failure) -> Failure {
    let Ok(program) = fs::read_to_string(bundle::RUNNING_HOOK) else { return failure };
    Failure { message: format!("the hook {program} failed: {}", failure.message), ..failure }
}
