//! `shoal up` on a machine whose node runs already and waits for a shoal: that node founds one, or joins one.

use serde_json::json;
use shoal_node::{UpArgs, token_to_join};

use super::output::Output;
use crate::client::Client;

/// Tells the node that waits what was asked. Returns `false` if there is no such node.
pub fn run(args: &UpArgs) -> anyhow::Result<bool> {
    super::block_on(tell(args))
}

async fn tell(args: &UpArgs) -> anyhow::Result<bool> {
    // A daemon that is ending, or starting, answers nothing.
    let is_member = args.data_dir.join("identity").exists();
    let Some(client) = Client::connect(&args.socket).await.ok().filter(|_| !args.engine && !is_member) else {
        return Ok(false);
    };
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
    let (path, done) =
        if token.is_some() { ("/swarm/join", "joined the shoal") } else { ("/swarm/init", "founded a new shoal") };
    client.tell(path, &body).await?;
    Output::new().line(&format!(
        "The node that waited on this machine has {done}, and runs on with its own flags.\n\
         `shoal join-token` on a manager prints how other machines join."
    ))?;
    Ok(true)
}
