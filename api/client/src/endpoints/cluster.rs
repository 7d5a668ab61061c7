//! Endpoints for the cluster as a whole: membership, nodes, settings, certificates and the plan.

use bollard::models::{Node, NodeSpec, Swarm, SwarmSpec, SystemVersion, UnlockKeyResponse};
use serde_json::Value;
use shoal_api::ca::{Ca, Rotation};
use shoal_api::certificates::{Acme, CreateRoot, ShownCertificate, ShownRoot, UpdateAcme, ZoneSpec};
use shoal_api::status::{FailoverDelay, HoldFormat, Join, Left, NewToken, PlanAnswer, Stored, TakenOver, WhyAnswer};
use shoal_api::storage::DrainStatus;

use crate::models::{Info, MembershipRequest};
use crate::options::Filters;
use crate::{Client, Result};

impl Client {
    pub async fn ping(&self) -> Result<()> {
        self.get(&["_ping"]).send().await
    }

    pub async fn info(&self) -> Result<Info> {
        self.get(&["info"]).parse_lenient().await
    }

    pub async fn version(&self) -> Result<SystemVersion> {
        self.get(&["version"]).parse().await
    }

    /// Like [`Client::version`], but keeps all fields for a template.
    pub async fn version_json(&self) -> Result<Value> {
        self.get(&["version"]).parse().await
    }

    pub async fn init_cluster(&self, request: &MembershipRequest) -> Result<()> {
        self.post(&["swarm", "init"]).json(request).send().await
    }

    pub async fn join_cluster(&self, request: &MembershipRequest) -> Result<()> {
        self.post(&["swarm", "join"]).json(request).send().await
    }

    pub async fn leave_cluster(&self, force: bool) -> Result<Left> {
        self.post(&["swarm", "leave"]).query("force", force).parse().await
    }

    pub async fn cluster(&self) -> Result<Swarm> {
        self.get(&["swarm"]).parse_lenient().await
    }

    pub async fn update_cluster(&self, version: u64, spec: &SwarmSpec, rotate_unlock_key: bool) -> Result<Stored> {
        self.post(&["swarm", "update"])
            .query("version", version)
            .query("rotateManagerUnlockKey", rotate_unlock_key)
            .json(spec)
            .parse()
            .await
    }

    pub async fn unlock_key(&self) -> Result<UnlockKeyResponse> {
        self.get(&["swarm", "unlockkey"]).parse().await
    }

    pub async fn unlock(&self, key: String) -> Result<()> {
        self.post(&["swarm", "unlock"]).json(&UnlockKeyResponse { unlock_key: Some(key) }).send().await
    }

    pub async fn join_tokens(&self) -> Result<Join> {
        self.get(&["shoal", "join"]).parse().await
    }

    pub async fn create_join_token(&self, request: &NewToken) -> Result<Join> {
        self.post(&["shoal", "join"]).json(request).parse().await
    }

    pub async fn nodes(&self, filters: &Filters) -> Result<Vec<Node>> {
        self.get(&["nodes"]).filters(filters).parse().await
    }

    pub async fn node(&self, name: &str) -> Result<Node> {
        self.get(&["nodes", name]).parse().await
    }

    pub async fn update_node(&self, name: &str, version: u64, spec: &NodeSpec) -> Result<Stored> {
        self.post(&["nodes", name, "update"]).query("version", version).json(spec).parse().await
    }

    pub async fn remove_node(&self, name: &str, force: bool) -> Result<Stored> {
        self.delete(&["nodes", name]).query("force", force).parse().await
    }

    /// Returns a warning about the data that would stay behind if a node left the cluster.
    pub async fn node_data_warning(&self, name: &str) -> Result<Option<String>> {
        self.get(&["shoal", "nodes", name, "data"]).parse().await
    }

    pub async fn drain_status(&self, name: &str) -> Result<DrainStatus> {
        self.get(&["shoal", "nodes", name, "drain"]).parse().await
    }

    /// Returns the plan after changes such as `fail:NODE`, without applying them.
    pub async fn plan(&self, changes: &[String]) -> Result<PlanAnswer> {
        self.get(&["shoal", "plan"]).query("change", changes.join(",")).parse().await
    }

    pub async fn why(&self, service: &str, slot: &str) -> Result<WhyAnswer> {
        self.get(&["shoal", "why"]).query("service", service).query("slot", slot).parse().await
    }

    pub async fn fail_over(&self) -> Result<TakenOver> {
        self.post(&["shoal", "failover", "now"]).parse().await
    }

    pub async fn salvage_state(&self) -> Result<()> {
        self.post(&["shoal", "state", "salvage"]).send().await
    }

    pub async fn failover_delay(&self) -> Result<FailoverDelay> {
        self.get(&["shoal", "failover", "delay"]).parse().await
    }

    pub async fn set_failover_delay(&self, seconds: u64) -> Result<Stored> {
        self.post(&["shoal", "failover", "delay"]).json(&FailoverDelay { seconds }).parse().await
    }

    pub async fn hold_format(&self, hold: bool) -> Result<()> {
        self.post(&["shoal", "upgrade"]).json(&HoldFormat { hold }).send().await
    }

    pub async fn ca(&self) -> Result<Ca> {
        self.get(&["shoal", "ca"]).parse().await
    }

    pub async fn rotate_ca(&self, rotation: &Rotation) -> Result<Stored> {
        self.post(&["shoal", "ca"]).json(rotation).parse().await
    }

    /// Returns a certificate signing request in PEM format.
    pub async fn create_ca_request(&self) -> Result<String> {
        self.post(&["shoal", "ca", "request"]).parse().await
    }

    pub async fn certificates(&self) -> Result<Vec<ShownCertificate>> {
        self.get(&["shoal", "certificates"]).parse().await
    }

    pub async fn certificate(&self, host: &str) -> Result<ShownCertificate> {
        self.get(&["shoal", "certificates", host]).parse().await
    }

    pub async fn renew_certificate(&self, host: &str) -> Result<Stored> {
        self.post(&["shoal", "certificates", host, "renew"]).parse().await
    }

    pub async fn zones(&self) -> Result<Vec<ZoneSpec>> {
        self.get(&["shoal", "acme", "zones"]).parse().await
    }

    pub async fn add_zone(&self, zone: &ZoneSpec) -> Result<Stored> {
        self.post(&["shoal", "acme", "zones"]).json(zone).parse().await
    }

    pub async fn remove_zone(&self, name: &str) -> Result<Stored> {
        self.delete(&["shoal", "acme", "zones", name]).parse().await
    }

    pub async fn internal_root(&self) -> Result<ShownRoot> {
        self.get(&["shoal", "acme", "root"]).parse().await
    }

    pub async fn create_internal_root(&self, request: &CreateRoot) -> Result<Stored> {
        self.post(&["shoal", "acme", "root"]).json(request).parse().await
    }

    pub async fn acme(&self) -> Result<Acme> {
        self.get(&["shoal", "acme"]).parse().await
    }

    pub async fn update_acme(&self, update: &UpdateAcme) -> Result<Stored> {
        self.post(&["shoal", "acme"]).json(update).parse().await
    }
}
