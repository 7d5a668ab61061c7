//! `/swarm`: the shoal as Docker's swarm.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::{ClusterInfo, ObjectVersion, SwarmSpec};
use serde_json::{Value, json};
use shoal_cluster::address::BLOCK_PREFIX_V4;
use shoal_cluster::intent::model::verbatim::Verbatim;
use shoal_cluster::limits::TASK_HISTORY_PER_SLOT;
use shoal_cluster::{Command, ServiceId, TrustCommand, hash};

use crate::api::NodeHandle;
use crate::api::http::body::Parsed;
use crate::api::http::error::ApiError;
use crate::api::http::params::Params;
use crate::api::shoal::ca;
use shoal_api::timestamp::rfc3339;

/// `GET /swarm`: tools tell managers from workers by whether it is answered.
pub(crate) async fn inspect(State(node): State<NodeHandle>) -> Result<Json<Value>, ApiError> {
    node.check_manager()?;
    let (mut swarm, tokens) = (json!(cluster(&node)), node.tokens());
    swarm["JoinTokens"] = json!({ "Worker": tokens.worker, "Manager": tokens.manager });
    Ok(Json(swarm))
}

/// `POST /swarm/update?version=N`
pub(crate) async fn update(
    State(node): State<NodeHandle>,
    params: Params,
    Parsed(spec): Parsed<SwarmSpec>,
) -> Result<StatusCode, ApiError> {
    let (verbatim, version, views) = (accept(&spec)?, params.number("version")?, node.views());
    let mut changes = changes(&node, &spec, false)?;
    for (flag, manager) in [("rotateManagerToken", true), ("rotateWorkerToken", false)] {
        changes.extend(params.flag(flag).then_some(TrustCommand::RotateToken { manager }));
    }
    if params.flag("rotateManagerUnlockKey")
        && views.trust.unlock().is_some()
        && !changes.contains(&TrustCommand::Unlock)
    {
        changes.push(TrustCommand::Lock);
    }
    // Else the settings are refused below, and nothing has changed.
    for change in changes.into_iter().filter(|_| version == views.settings.index) {
        node.trust(change).await?;
    }
    node.apply(Command::UpdateSettings { verbatim, version }).await?;
    Ok(StatusCode::OK)
}

/// Returns what a spec changes of the root, the certificates and the lock; what it leaves out stays as it is. The
/// first root of a shoal that `is_new` is not trusted beside one that is given.
pub(crate) fn changes(node: &NodeHandle, spec: &SwarmSpec, is_new: bool) -> Result<Vec<TrustCommand>, ApiError> {
    let (views, config, mut changes) = (node.views(), spec.ca_config.clone().unwrap_or_default(), Vec::new());
    let valid =
        config.node_cert_expiry.filter(|ns| *ns != 0).map(|ns| Duration::from_nanos(ns.try_into().unwrap_or(0)));
    let valid = valid.filter(|valid| valid.as_millis() != views.trust.lifetime_ms().into());
    changes.extend(valid.map(ca::lifetime).transpose().map_err(ApiError::BadRequest)?);
    let [certificate, key] =
        [&config.signing_ca_cert, &config.signing_ca_key].map(|pem| pem.as_deref().filter(|pem| !pem.is_empty()));
    let generation = views.trust.root().map_or(0, |root| root.generation);
    if certificate.is_some() || key.is_some() || config.force_rotate.is_some_and(|count| count > generation) {
        let root =
            Some(ca::new_root(node, certificate, key)?).filter(|root| root.certificate() != ca::root(node, &views));
        changes.extend(root.map(|root| root.rotation(is_new)));
    }
    let locks = spec.encryption_config.as_ref().and_then(|config| config.auto_lock_managers);
    let locks = locks.filter(|locks| *locks != views.trust.unlock().is_some());
    changes.extend(locks.map(|locks| if locks { TrustCommand::Lock } else { TrustCommand::Unlock }));
    Ok(changes)
}

/// Returns the fields of a spec that are kept and shown, and have no effect. Refuses those that would promise more.
pub(crate) fn accept(spec: &SwarmSpec) -> Result<Verbatim, ApiError> {
    let (given, defaults) = (json!(spec), defaults());
    let unset = [json!(false), json!(0), json!(""), json!([]), json!({})];
    let said = |field: &str| {
        given.pointer(field).filter(|value| !unset.contains(value) && Some(*value) != defaults.pointer(field))
    };
    if said("/CAConfig/ExternalCAs").is_some() {
        let how = "--external-ca (CAConfig.ExternalCAs) would be a server to lose: have that CA sign what `shoal ca request` \
                   prints, and give its answer to `shoal ca rotate --ca-cert`";
        return Err(ApiError::Otherwise(how));
    }
    if said("/TaskDefaults/LogDriver").is_some() {
        return Err(ApiError::NotSupported("a log driver for all services (TaskDefaults.LogDriver)".to_owned()));
    }
    let kept = [
        "/Name",
        "/Labels",
        "/Orchestration/TaskHistoryRetentionLimit",
        "/Dispatcher/HeartbeatPeriod",
        "/Raft/SnapshotInterval",
        "/Raft/KeepOldSnapshots",
        "/Raft/LogEntriesForSlowFollowers",
        "/Raft/ElectionTick",
        "/Raft/HeartbeatTick",
    ];
    Ok(kept.iter().filter_map(|field| Some(((*field).to_owned(), said(field)?.to_string()))).collect())
}

/// Returns the spec of a shoal on which nobody wrote one. `Raft` and `Dispatcher` are Swarm's defaults.
fn defaults() -> Value {
    json!({
        "Name": "default",
        "Labels": {},
        "Orchestration": { "TaskHistoryRetentionLimit": TASK_HISTORY_PER_SLOT },
        "Raft": {
            "SnapshotInterval": 10_000, "KeepOldSnapshots": 0, "LogEntriesForSlowFollowers": 500,
            "ElectionTick": 10, "HeartbeatTick": 1,
        },
        "Dispatcher": { "HeartbeatPeriod": 5_000_000_000_u64 },
        "TaskDefaults": {},
    })
}

/// Returns what there is to say of the shoal as a whole.
pub(crate) fn cluster(node: &NodeHandle) -> ClusterInfo {
    let (views, about, mut spec) = (node.views(), &node.about, defaults());
    for (field, text) in &views.settings.verbatim {
        if let (Some(field), Ok(value)) = (spec.pointer_mut(field), serde_json::from_str(text)) {
            *field = value;
        }
    }
    let (valid_ns, rotations) =
        (views.trust.lifetime_ms().saturating_mul(1_000_000), views.trust.root().map(|root| root.generation));
    spec["CAConfig"] = json!({ "NodeCertExpiry": valid_ns, "ForceRotate": rotations.filter(|count| *count > 0) });
    spec["EncryptionConfig"] = json!({ "AutoLockManagers": views.trust.unlock().is_some() });
    ClusterInfo {
        id: Some(ServiceId(hash::id128("shoal", &[&about.shoal])).to_string()),
        version: Some(ObjectVersion { index: Some(views.settings.index) }),
        created_at: Some(rfc3339(about.founded_ms)),
        updated_at: Some(rfc3339(about.founded_ms.max(views.settings.updated_ms))),
        spec: shoal_api::lenient::read_model(spec).ok(),
        tls_info: Some(ca::tls_info(node, &views)),
        root_rotation_in_progress: Some(ca::is_rotating(&views)),
        data_path_port: views.member(&about.id).map(|own| own.meta.tunnel.port().into()),
        default_addr_pool: Some(vec![views.pool.to_string()]),
        subnet_size: Some(u32::from(BLOCK_PREFIX_V4)),
    }
}
