//! `/swarm`: the shoal as Docker's swarm.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::{ClusterInfo, ObjectVersion, SwarmSpec, TlsInfo, UnlockKeyResponse};
use serde_json::{Value, json};
use shoal_cluster::intent::verbatim::Verbatim;
use shoal_cluster::limits::TASK_HISTORY_PER_SLOT;
use shoal_cluster::plan::addresses::BLOCK_PREFIX_V4;
use shoal_cluster::{Command, ServiceId, hash};

use super::NodeHandle;
use super::body::Parsed;
use super::error::ApiError;
use super::params::Params;
use crate::identity::authority::LEAF_VALID;
use crate::timestamp::rfc3339;

/// `GET /swarm`: tools tell managers from workers by whether it is answered.
pub(super) async fn inspect(State(node): State<NodeHandle>) -> Result<Json<Value>, ApiError> {
    node.check_manager()?;
    let (mut swarm, tokens) = (json!(cluster(&node)), &node.about.tokens);
    swarm["JoinTokens"] = json!({ "Worker": tokens.worker, "Manager": tokens.manager });
    Ok(Json(swarm))
}

/// `GET /swarm/unlockkey`: there is none, since no manager is ever locked.
pub(super) async fn unlock_key(State(node): State<NodeHandle>) -> Result<Json<UnlockKeyResponse>, ApiError> {
    node.check_manager()?;
    Ok(Json(UnlockKeyResponse { unlock_key: Some(String::new()) }))
}

/// `POST /swarm/update?version=N`
pub(super) async fn update(
    State(node): State<NodeHandle>,
    params: Params,
    Parsed(spec): Parsed<SwarmSpec>,
) -> Result<StatusCode, ApiError> {
    if ["rotateWorkerToken", "rotateManagerToken", "rotateManagerUnlockKey"].iter().any(|name| params.flag(name)) {
        return Err(ApiError::NotSupported("--rotate of tokens and keys".to_owned()));
    }
    node.apply(Command::UpdateSettings { verbatim: accept(&spec)?, version: params.number("version")? }).await?;
    Ok(StatusCode::OK)
}

/// Returns the fields of a spec that are kept and shown, and have no effect. Refuses those that would promise safety.
pub(super) fn accept(spec: &SwarmSpec) -> Result<Verbatim, ApiError> {
    let (given, defaults) = (json!(spec), defaults());
    let unset = [json!(false), json!(0), json!(""), json!([]), json!({})];
    let said = |field: &str| {
        given.pointer(field).filter(|value| !unset.contains(value) && Some(*value) != defaults.pointer(field))
    };
    let refused = [
        ("/EncryptionConfig/AutoLockManagers", "--autolock"),
        ("/CAConfig/NodeCertExpiry", "--cert-expiry"),
        ("/CAConfig/ExternalCAs", "--external-ca"),
        ("/CAConfig/SigningCACert", "--ca-cert"),
        ("/CAConfig/SigningCAKey", "--ca-key"),
        ("/CAConfig/ForceRotate", "docker swarm ca --rotate"),
        ("/TaskDefaults/LogDriver", "a log driver for all services"),
    ];
    if let Some((field, option)) = refused.iter().find(|(field, _)| said(field).is_some()) {
        return Err(ApiError::NotSupported(format!("{option} ({})", field[1..].replace('/', "."))));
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
        "CAConfig": { "NodeCertExpiry": LEAF_VALID.as_secs() * 1_000_000_000 },
        "TaskDefaults": {},
        "EncryptionConfig": { "AutoLockManagers": false },
    })
}

/// Returns what there is to say of the shoal as a whole.
pub(super) fn cluster(node: &NodeHandle) -> ClusterInfo {
    let (views, about, mut spec) = (node.views(), &node.about, defaults());
    for (field, text) in &views.settings.verbatim {
        if let (Some(field), Ok(value)) = (spec.pointer_mut(field), serde_json::from_str(text)) {
            *field = value;
        }
    }
    ClusterInfo {
        id: Some(ServiceId(hash::id128("shoal", &[&about.shoal])).to_string()),
        version: Some(ObjectVersion { index: Some(views.settings.index) }),
        created_at: Some(rfc3339(about.founded_ms)),
        updated_at: Some(rfc3339(about.founded_ms.max(views.settings.updated_ms))),
        spec: serde_json::from_value(spec).ok(),
        tls_info: Some(TlsInfo { trust_root: Some(about.ca_pem.clone()), ..TlsInfo::default() }),
        root_rotation_in_progress: Some(false),
        data_path_port: views.member(&about.id).map(|own| own.meta.tunnel.port().into()),
        default_addr_pool: Some(vec![views.pool.to_string()]),
        subnet_size: Some(u32::from(BLOCK_PREFIX_V4)),
    }
}
