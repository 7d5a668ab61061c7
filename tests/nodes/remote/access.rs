//! Tests SSH keys, dashboard logins and the read-only socket with their roles. The steps are in `access.sh`.

use std::fs;

use anyhow::Result;
use serde_json::json;

use crate::remote::machines::Machines;
use crate::support::tools;

/// Each step builds on the steps before it.
const STEPS: &[&str] = &[
    "set_up",
    "both_clients_deploy",
    "deploy_key_stays_in_its_stack",
    "rollbacks_restore_no_privileges",
    "moved_tag_does_not_block_a_deployment",
    "confidential_values_are_hidden",
    "task_gets_a_read_only_socket",
    "dashboard_login_has_a_name_and_a_role",
    "keys_expire_and_are_revoked_singly",
    "volume_of_a_removed_stack_stays_foreign",
];

pub(crate) fn roles_limit_keys_logins_and_tasks(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    for (stack, programs) in [("shop", &["busybox", "curl"][..]), ("shop_eu", &["busybox"])] {
        let directory = machines.hosts.path(stack);
        fs::create_dir(&directory)?;
        let name = format!("127.0.0.1:9/{stack}:1");
        let archive = tools::archive_with(&directory, &name, &json!({}), programs, |_| Ok(()))?;
        fs::copy(archive, directory.with_extension("tar"))?;
    }

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/nodes/remote/access.sh");
    fs::copy(script, machines.hosts.path("access.sh"))?;
    for step in STEPS {
        machines.ok(&format!("source ./access.sh; {step}"))?;
    }
    Ok(())
}
