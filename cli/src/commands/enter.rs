//! Handles `shoal up` on a machine whose node is already running but is not in a cluster. Instead of starting a second
//! node, the command makes the running node create or join a cluster.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use bollard::models::{SwarmSpec, SwarmSpecCaConfig};
use shoal_client::Client;
use shoal_client::models::MembershipRequest;
use shoal_node::{UpArgs, token_to_join};

use super::output::Output;

/// The flags that select the waiting node, or that are passed on to it.
const APPLIED_FLAGS: &str = "--socket --seed --token --token-file --name --listen --advertise-addr \
                             --address-pool --ca-cert --ca-key --cert-expiry --autolock";

/// Makes the waiting node create or join a cluster. Returns `false` if no node is waiting.
pub fn run(args: &UpArgs) -> anyhow::Result<bool> {
    super::block_on(create_or_join(args))
}

async fn create_or_join(args: &UpArgs) -> anyhow::Result<bool> {
    let is_member = args.data_dir.join("identity").exists();
    let Some(client) = Client::connect(&args.socket).await.ok().filter(|_| !args.engine && !is_member) else {
        return Ok(false);
    };
    // A daemon that is starting or stopping does not respond.
    let info = tokio::time::timeout(Duration::from_secs(2), client.info()).await;
    let Ok(Ok(info)) = info else { return Ok(false) };
    if !info.is_waiting() {
        return Ok(false);
    }

    let mut ignored = ignored_flags(std::env::args_os());
    if args.data_dir == Path::new(&info.docker_root_dir) {
        ignored.remove("--data-dir");
    }
    anyhow::ensure!(
        ignored.is_empty(),
        "a node is already running on this machine, and cannot apply {}: set the variables that `shoal up --help` \
         lists in /etc/default/shoal, restart the service, and repeat this command without those flags",
        Vec::from_iter(ignored).join(", ")
    );

    let token = token_to_join(args)?.map(|token| token.to_string());
    let [certificate, key] = args.ca()?.unwrap_or_default();
    let ca = SwarmSpecCaConfig {
        signing_ca_cert: Some(certificate),
        signing_ca_key: Some(key),
        node_cert_expiry: args.cert_expiry.map(|valid| i64::try_from(valid.as_nanos())).transpose()?,
        ..SwarmSpecCaConfig::default()
    };
    let request = MembershipRequest {
        node_name: args.name.clone(),
        listen_addr: Some(args.listen),
        advertise_addr: args.advertise_addr,
        remote_addrs: args.seed.clone(),
        join_token: token,
        default_addr_pool: args.address_pool.iter().map(ToString::to_string).collect(),
        auto_lock_managers: args.autolock,
        spec: SwarmSpec { ca_config: Some(ca), ..SwarmSpec::default() },
    };

    let outcome = if request.join_token.is_some() {
        client.join_cluster(&request).await?;
        "joined the cluster"
    } else {
        client.init_cluster(&request).await?;
        "created a new cluster"
    };

    let mut output = Output::new();
    output.text(&format!(
        "The node that was waiting on this machine has {outcome}. It keeps the flags that it was started with.\n\
         To add more machines, run `shoal join-token` on a manager."
    ))?;
    Ok(true)
}

/// Returns the flags on a command line that cannot change a running node.
fn ignored_flags(words: impl Iterator<Item = OsString>) -> BTreeSet<String> {
    let names = words.filter_map(|word| Some(word.to_str()?.split('=').next()?.to_owned()));
    names.filter(|name| name.starts_with("--") && !APPLIED_FLAGS.split(' ').any(|applied| applied == name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_of_the_daemon_are_reported() {
        let words =
            "shoal up --name db1 --label disk=ssd --address-pool=10.0.0.0/16 --data-dir=/disk --label a".split(' ');
        assert_eq!(Vec::from_iter(ignored_flags(words.map(OsString::from))), ["--data-dir", "--label"]);
    }
}
