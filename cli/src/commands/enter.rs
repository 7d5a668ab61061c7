//! Handles `shoal up` on a machine whose node is already running but is not in a cluster. Instead of starting a second
//! node, the command makes the running node create or join a cluster.

use serde_json::json;
use shoal_node::{UpArgs, token_to_join};

use super::output::Output;
use crate::client::Client;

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
    if !matches!(tokio::time::timeout(std::time::Duration::from_secs(2), client.is_waiting()).await, Ok(Ok(true))) {
        return Ok(false);
    }

    let token = token_to_join(args)?.map(|token| token.to_string());
    let [certificate, key] = args.ca()?.unwrap_or_default();
    let valid_ns = args.cert_expiry.map(|valid| valid.as_nanos() as u64);
    let body = json!({
        "AutoLockManagers": args.autolock,
        "Spec": { "CAConfig": { "SigningCACert": certificate, "SigningCAKey": key, "NodeCertExpiry": valid_ns } },
        "NodeName": args.name, "ListenAddr": args.listen, "AdvertiseAddr": args.advertise_addr,
        "RemoteAddrs": args.seed, "JoinToken": token,
        "DefaultAddrPool": args.address_pool.map(|pool| [pool.to_string()]),
    });

    let (path, outcome) =
        if token.is_some() { ("/swarm/join", "joined the cluster") } else { ("/swarm/init", "created a new cluster") };
    client.post_without_response(path, &body).await?;
    Output::new().text(&format!(
        "The node that was waiting on this machine has {outcome}. It keeps the flags that it was started with.\n\
         To add more machines, run `shoal join-token` on a manager."
    ))?;
    Ok(true)
}
