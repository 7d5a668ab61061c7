//! Endpoints for services, jobs and tasks.

use std::collections::BTreeMap;

use bollard::models::{Service, ServiceSpec, Task};
use shoal_api::canary::CanaryStatus;
use shoal_api::progress::{Progress, ProgressRequest, ProgressResponse, Write};
use shoal_api::schedules::RunStarted;
use shoal_api::services::ServiceVersion;
use shoal_api::status::{Created, Stored};
use shoal_cluster::intent::model::service::network::split_port_name;

use crate::models::Job;
use crate::options::Filters;
use crate::request::Request;
use crate::streams::Connection;
use crate::{Client, ClientError, Result};

impl Client {
    pub async fn services(&self, filters: &Filters) -> Result<Vec<Service>> {
        self.get(&["services"]).filters(filters).parse_lenient().await
    }

    /// Like [`Client::services`], but with the task counts of each service.
    pub async fn services_with_status(&self, filters: &Filters) -> Result<Vec<Service>> {
        self.get(&["services"]).query("status", true).filters(filters).parse_lenient().await
    }

    pub async fn service(&self, name: &str) -> Result<Service> {
        self.get(&["services", name]).parse_lenient().await
    }

    pub async fn create_service(&self, spec: &ServiceSpec) -> Result<Created> {
        self.check_port_addresses(spec).await?;
        self.post(&["services", "create"]).json(spec).parse().await
    }

    pub async fn update_service(&self, name: &str, version: u64, spec: &ServiceSpec) -> Result<Stored> {
        self.check_port_addresses(spec).await?;
        self.service_update(name, version, spec).parse().await
    }

    pub(super) fn service_update(&self, name: &str, version: u64, spec: &ServiceSpec) -> Request<'_> {
        self.post(&["services", name, "update"]).query("version", version).json(spec)
    }

    /// Fails if a port has an address that the node does not understand. The previous release knows only loopback
    /// addresses, and takes any other address for a part of the port's name.
    async fn check_port_addresses(&self, spec: &ServiceSpec) -> Result<()> {
        let ports = spec.endpoint_spec.iter().flat_map(|endpoint| endpoint.ports.iter().flatten());
        let addresses: Vec<_> = ports.filter_map(|port| split_port_name(port.name.as_deref()?).1).collect();
        let Some(address) = addresses.into_iter().find(|address| !address.is_loopback()) else { return Ok(()) };

        if self.is_current_release().await? { Ok(()) } else { Err(ClientError::PortAddressIgnored(address)) }
    }

    /// Reverts a service to the version `to`, or to its previous version. The API requires the current spec.
    pub async fn roll_back_service(
        &self,
        name: &str,
        version: u64,
        spec: &ServiceSpec,
        to: Option<u64>,
    ) -> Result<Stored> {
        self.service_rollback(name, version, spec, to).parse().await
    }

    pub(super) fn service_rollback(
        &self,
        name: &str,
        version: u64,
        spec: &ServiceSpec,
        to: Option<u64>,
    ) -> Request<'_> {
        let to = to.map_or_else(|| "previous".to_owned(), |to| to.to_string());
        self.service_update(name, version, spec).query("rollback", to)
    }

    /// Returns what has become of writes to services.
    pub async fn progress(&self, request: &ProgressRequest) -> Result<ProgressResponse> {
        self.post(&["shoal", "progress"]).json(request).parse().await
    }

    /// Returns the state of the replicas of services, keyed by the given names.
    pub async fn current_progress(&self, names: &[String]) -> Result<BTreeMap<String, Progress>> {
        let services = names.iter().map(|name| (name.clone(), Write::default())).collect();
        Ok(self.progress(&ProgressRequest { services, ..ProgressRequest::default() }).await?.services)
    }

    /// Returns the canary that holds back a service's update.
    pub async fn canary(&self, name: &str) -> Result<Option<CanaryStatus>> {
        self.get(&["shoal", "services", name, "canary"]).parse().await
    }

    pub async fn promote_canary(&self, name: &str) -> Result<Stored> {
        self.post(&["shoal", "services", name, "promote"]).parse().await
    }

    pub async fn remove_service(&self, name: &str) -> Result<Stored> {
        self.delete(&["services", name]).parse().await
    }

    /// Returns the versions of a service, newest first.
    pub async fn service_history(&self, name: &str, with_specs: bool) -> Result<Vec<ServiceVersion>> {
        self.get(&["shoal", "services", name, "history"]).query("specs", with_specs).parse().await
    }

    /// Returns warnings about published ports.
    pub async fn port_warnings(&self) -> Result<Vec<String>> {
        self.get(&["shoal", "ports"]).parse().await
    }

    /// Connects to a TCP port of one of a service's tasks.
    pub async fn forward_port(&self, name: &str, port: u16) -> Result<Connection> {
        self.post(&["shoal", "services", name, "port-forward"]).query("port", port).upgrade().await
    }

    pub async fn schedules(&self, filters: &Filters) -> Result<Vec<Job>> {
        self.get(&["services"]).filters(filters).parse().await
    }

    pub async fn run_job(&self, name: &str) -> Result<RunStarted> {
        self.post(&["shoal", "services", name, "run"]).parse().await
    }

    pub async fn tasks(&self, filters: &Filters) -> Result<Vec<Task>> {
        self.get(&["tasks"]).filters(filters).parse_lenient().await
    }

    pub async fn task(&self, name: &str) -> Result<Task> {
        self.get(&["tasks", name]).parse_lenient().await
    }
}
