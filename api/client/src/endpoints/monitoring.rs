//! Endpoints for observing the cluster: status, logs, events, usage, alerts, the audit log and the dashboard.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use shoal_api::alerts::{AddReceiver, ReceiverAdded, ShownReceiver};
use shoal_api::audit::AuditEntries;
use shoal_api::dashboard::{Link, NewLink};
use shoal_api::firewall::{FirewallChange, FirewallFix, FirewallPorts};
use shoal_api::problems::Problem;
use shoal_api::requests::RequestEntries;
use shoal_api::resources::{ClusterContainers, ClusterResources};
use shoal_api::status::{Conflict, Status, Stored};
use shoal_cluster::reports::usage::Usage;

use crate::options::{AuditOptions, Filters, LogOptions, LogSource, RequestLogOptions, UsageScope};
use crate::streams::{Connection, Log, Messages};
use crate::{Client, Result};

impl Client {
    pub async fn status(&self) -> Result<Status> {
        self.get(&["shoal", "status"]).parse().await
    }

    /// Like [`Client::status`], but with the network paths between all nodes.
    pub async fn status_with_all_paths(&self) -> Result<Status> {
        self.get(&["shoal", "status"]).query("paths", "all").parse().await
    }

    /// Returns the current problems, starting with the most urgent kind.
    pub async fn problems(&self) -> Result<Vec<Problem>> {
        self.get(&["shoal", "problems"]).parse().await
    }

    /// Checks all nodes, and returns the problems of each node by its name.
    pub async fn doctor(&self) -> Result<BTreeMap<String, Vec<String>>> {
        self.get(&["shoal", "doctor"]).parse().await
    }

    /// Returns the published ports of all nodes, or of one node. The keys are node names.
    pub async fn firewall_ports(&self, node: Option<&str>) -> Result<BTreeMap<String, FirewallPorts>> {
        self.get(&["shoal", "doctor", "firewall"]).query_each("node", node).parse().await
    }

    /// Adds the missing rules to the firewalls of all nodes, or of one node. The keys are node names.
    pub async fn fix_firewall(
        &self,
        node: Option<&str>,
        change: &FirewallChange,
    ) -> Result<BTreeMap<String, FirewallFix>> {
        self.post(&["shoal", "doctor", "firewall"]).query_each("node", node).json(change).parse().await
    }

    pub async fn conflicts(&self) -> Result<Vec<Conflict>> {
        self.get(&["shoal", "conflicts"]).parse().await
    }

    pub async fn logs(&self, source: LogSource<'_>, options: LogOptions<'_>) -> Result<Log> {
        let path = match source {
            LogSource::Container(name) => ["containers", name, "logs"],
            LogSource::Task(name) => ["tasks", name, "logs"],
            LogSource::Service(name) => ["services", name, "logs"],
        };
        let response = self
            .get(&path)
            .query("stdout", true)
            .query("stderr", true)
            .query("follow", options.follow)
            .query("timestamps", options.timestamps)
            .query("details", options.details)
            .query_each("tail", options.tail)
            .query_each("since", options.since)
            .query_each("until", options.until)
            .query_each("running_first", options.running_first.then_some(true))
            .query_each("grep", options.grep)
            .query_each("context", options.grep.and(Some(options.context)))
            .query_each("task", options.task)
            .open()
            .await?;

        self.keep_warning(&response);
        Ok(Log::new(response))
    }

    /// Streams events as [`crate::models::Event`], or as JSON values that keep all fields.
    pub async fn events<T: DeserializeOwned + Send + 'static>(
        &self,
        since: Option<&str>,
        until: Option<&str>,
        filters: &Filters,
    ) -> Result<Messages<T>> {
        self.get(&["events"]).query_each("since", since).query_each("until", until).filters(filters).messages().await
    }

    /// Returns the usage that the nodes last gossiped, by task ID.
    pub async fn reported_usage(&self) -> Result<BTreeMap<String, Usage>> {
        self.get(&["shoal", "usage"]).parse().await
    }

    /// Reads the current counters from the nodes.
    pub async fn resources(&self, scope: UsageScope<'_>) -> Result<ClusterResources> {
        let request = self.get(&["shoal", "resources"]);
        let request = match scope {
            UsageScope::Hosts => request,
            UsageScope::Node(name) => request.query("node", name),
            UsageScope::Service(name) => request.query("service", name),
        };
        request.parse().await
    }

    /// Lists the standalone containers of all nodes, or of one node.
    pub async fn cluster_containers(&self, node: Option<&str>) -> Result<ClusterContainers> {
        self.get(&["shoal", "containers"]).query_each("node", node).parse().await
    }

    pub async fn audit(&self, options: AuditOptions<'_>) -> Result<AuditEntries> {
        self.get(&["shoal", "audit"])
            .query("tail", options.tail)
            .query_each("since", options.since)
            .query_each("until", options.until)
            .query_each("user", options.user)
            .query_each("node", options.node)
            .query_each("text", options.text)
            .parse()
            .await
    }

    /// Reads the logs of the HTTPS proxies.
    pub async fn request_log(&self, options: RequestLogOptions<'_>) -> Result<RequestEntries> {
        self.get(&["shoal", "requests"])
            .query("tail", options.tail)
            .query("errors", options.only_errors)
            .query("slow", options.only_slow)
            .query("counts", options.with_counts)
            .query_each("service", options.service)
            .query_each("since", options.since)
            .query_each("until", options.until)
            .query_each("node", options.node)
            .query_each("text", options.text)
            .query_each("after", options.after)
            .parse()
            .await
    }

    pub async fn alert_receivers(&self) -> Result<Vec<ShownReceiver>> {
        self.get(&["shoal", "alerts"]).parse().await
    }

    pub async fn add_alert_receiver(&self, request: &AddReceiver) -> Result<ReceiverAdded> {
        self.post(&["shoal", "alerts"]).json(request).parse().await
    }

    pub async fn remove_alert_receiver(&self, receiver: &str) -> Result<Stored> {
        self.delete(&["shoal", "alerts", receiver]).parse().await
    }

    pub async fn test_alert_receiver(&self, receiver: &str) -> Result<()> {
        self.post(&["shoal", "alerts", receiver, "test"]).send().await
    }

    pub async fn create_dashboard_link(&self, request: &NewLink) -> Result<Link> {
        self.post(&["shoal", "dashboard"]).json(request).parse().await
    }

    /// Opens a connection to the node's dashboard.
    pub async fn forward_dashboard(&self) -> Result<Connection> {
        self.get(&["shoal", "dashboard", "port-forward"]).upgrade().await
    }

    pub async fn revoke_dashboard_logins(&self) -> Result<Stored> {
        self.delete(&["shoal", "dashboard"]).parse().await
    }
}
