//! Handles `/nodes`, which presents cluster members as Docker nodes.

use std::collections::BTreeSet;

use axum::extract::State;
use axum::{Extension, Json};
use bollard::models::{
    EngineDescription, ManagerStatus, Node, NodeDescription, NodeSpec, NodeSpecAvailabilityEnum, NodeSpecRoleEnum,
    NodeState, NodeStatus, ObjectVersion, Platform, Reachability, ResourceObject, TlsInfo,
};
use shoal_api::escape;
use shoal_api::labels::{self, Place};
use shoal_api::status::Stored;
use shoal_api::storage::DrainStatus;
use shoal_api::timestamp::rfc3339;
use shoal_cluster::intent::model::node::{Availability, NodeIntent, NodeSpec as IntendedSpec};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::generic::LABEL_PREFIX;
use shoal_cluster::membership::member::{Member, MemberState, Role};
use shoal_cluster::{Command, NodeId, TrustCommand, Views};
use shoal_engine::container::signed;
use shoal_engine::images::copies;
use shoal_engine::images::retention::Need;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::names::node_name;
use shoal_operations::describe::ties::{self, Tie};
use shoal_operations::describe::{conditions, managers, plugins};
use shoal_operations::drain;

use super::trust;
use crate::http::audit::Changes;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::{Params, Segment};
use crate::lookup;

const FILTERS: &[&str] = &["id", "name", "role", "membership", "label", "node.label", "engine.label"];

/// The version of a node whose spec was never written. Clients take 0 for a missing version.
const FIRST_INDEX: u64 = 1;
const NAME_WARNING: &str = "Name has no effect: a node is named with `shoal up --name`";
/// The warning shown when a manager is demoted or removed.
const FORMER_MANAGER_WARNING: &str = "as a manager, that node had the root key and the join tokens: if \
                                      someone else may have access to its disk, run \
                                      `shoal ca rotate --distrust-old`";

const DISCARDED_WARNING: &str = "--force discards the changes of that manager which this node has not received: \
                                 `shoal conflicts` lists them once the other nodes are back";

/// `GET /nodes`
pub(crate) async fn list(State(cluster): State<ClusterAccess>, params: Params) -> Result<Json<Vec<Node>>, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    let views = cluster.views();
    let leader = leader(&views);
    let root = trust::tls_info(&cluster, &views);
    let chosen = views.listed().filter(|member| matches(&filters, member, wanted(&views, member)));
    Ok(Json(chosen.map(|member| show(&views, member, leader, &root)).collect()))
}

/// `GET /nodes/{id or name}`
pub(crate) async fn inspect(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
) -> Result<Json<Node>, ApiError> {
    let views = cluster.views();
    let member = lookup::node(&views, cluster.about.id, &id)?;
    Ok(Json(show(&views, member, leader(&views), &trust::tls_info(&cluster, &views))))
}

/// `POST /nodes/{id or name}/update?version=N`
pub(crate) async fn update(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    params: Params,
    Parsed(spec): Parsed<NodeSpec>,
) -> Result<(Extension<Changes>, Json<Stored>), ApiError> {
    let (id, role) = {
        let views = cluster.views();
        let member = lookup::node(&views, cluster.about.id, &id)?;
        (member.id, member.meta.role)
    };

    let version = match params.number("version")? {
        FIRST_INDEX if !cluster.views().nodes.contains_key(&id) => 0,
        version => version,
    };
    let has_name = spec.name.is_some_and(|name| !name.is_empty());

    let change = match (spec.role, role) {
        (Some(NodeSpecRoleEnum::MANAGER), Role::Worker) => Some(TrustCommand::Promote(id)),
        (Some(NodeSpecRoleEnum::WORKER), Role::Manager) => Some(TrustCommand::Demote(id)),
        _ => None,
    };

    let availability = accept_availability(spec.availability);
    let spec = IntendedSpec { availability, labels: spec.labels.unwrap_or_default().into_iter().collect() };

    let before = cluster.views().nodes.get(&id).map_or_default(|node| node.spec.clone());
    labels::check(Place::Node, &node_name(&cluster.views(), &id), &spec.labels, &before.labels)?;
    let changes = Extension(describe_changes(&before, &spec, change.as_ref()));

    let begins_drain = availability == Availability::Drain && before.availability != Availability::Drain;
    let mut warnings = if begins_drain {
        drain::warnings(cluster.views(), id).await.map_err(|error| ApiError::internal(&error))?
    } else {
        Vec::new()
    };
    warnings.extend(has_name.then(|| NAME_WARNING.to_owned()));
    warnings.extend(labels::without_effect(Place::Node, &node_name(&cluster.views(), &id), &spec.labels));
    let warn = |stored: Stored| warnings.into_iter().map(Some).fold(stored, Stored::and);

    // Update the spec before the role. This checks the version, and a node that demotes itself cannot write later.
    let updated = cluster.apply(Command::UpdateNode { node: id, version, spec }).await?;
    let Some(change) = change else { return Ok((changes, Json(warn(updated.into())))) };
    let stored = warn(cluster.trust(change).await?.into());
    Ok((changes, Json(stored.and((role == Role::Manager).then(|| FORMER_MANAGER_WARNING.to_owned())))))
}

fn describe_changes(before: &IntendedSpec, after: &IntendedSpec, role: Option<&TrustCommand>) -> Changes {
    let availability = (after.availability != before.availability).then_some(match after.availability {
        Availability::Active => "availability=active",
        Availability::Pause => "availability=pause",
        Availability::Drain => "availability=drain",
    });
    let role =
        role.map(|change| if matches!(change, TrustCommand::Promote(_)) { "role=manager" } else { "role=worker" });
    let labels = (after.labels != before.labels).then_some("labels");
    Changes([availability, role, labels].into_iter().flatten().collect())
}

/// `DELETE /nodes/{id or name}?force=1`: removes a node permanently. Removing a node that is up requires `force`.
pub(crate) async fn remove(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Json<Stored>, ApiError> {
    let views = cluster.views();
    let id = lookup::node(&views, cluster.about.id, &id)?.id;
    let stored: Stored = cluster.apply(Command::RemoveNode { node: id, force: params.flag("force") }).await?.into();
    let knew_keys = views.is_manager(&id).then(|| FORMER_MANAGER_WARNING.to_owned());
    let may_discard = params.flag("force") && views.is_manager(&id) && views.standing.is_isolated();
    let stored = stored.and(may_discard.then(|| DISCARDED_WARNING.to_owned())).and(https_keys_known(&views, &id));
    let stored = stored.and(volumes_lost(&views, &id)).and(homes_lost(&views, &id));
    let stored = stored.and(images_lost(&views, &id, Need::Stored));
    Ok(Json(stored.and(secrets_known(&views, &id)).and(knew_keys)))
}

/// Returns a warning if a node had the keys of HTTPS certificates or of the internal CA.
fn https_keys_known(views: &Views, node: &NodeId) -> Option<String> {
    let mut commands = Vec::new();
    if views.terminates_tls(node) && views.certificates.stored.iter().any(|certificate| !certificate.is_own()) {
        commands.push("`shoal cert renew` for each host name");
    }
    if views.is_manager(node) && views.certificates.root().is_some() {
        commands.push("`shoal cert ca rotate`");
    }

    if commands.is_empty() {
        return None;
    }
    Some(format!("that node had private keys for HTTPS: if you do not trust it, run {}", commands.join(", and ")))
}

/// Returns a warning that lists the secrets a node could read.
fn secrets_known(views: &Views, node: &NodeId) -> Option<String> {
    // A node admitted with format 5 or later has a certificate that names its token, and never had the data key.
    let had_data_key = views.trust.certificate(node).is_none_or(|own| own.token.is_none());

    // After a rollback, a service uses another version than the current one.
    let specs = views.services.iter().map(|service| &service.spec.task);
    let mounted = specs.flat_map(|task| views.encrypted.all_mounted(task));
    let in_use: Vec<_> =
        mounted.filter(|content| views.encrypted.had_key(content, node)).map(|content| content.id).collect();

    let known = views
        .secrets
        .values()
        .filter(|secret| views.encrypted.was_open_to(&secret.id, node, had_data_key) || in_use.contains(&secret.id));
    let names: Vec<&str> = known.map(|secret| secret.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!("that node could read these secrets: {}. Run `shoal secret update` to replace them", names.join(", "))
    })
}

/// `GET /shoal/nodes/{id or name}/data`: describes the data that only this node has, or returns `null`.
pub(crate) async fn data(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
) -> Result<Json<Option<String>>, ApiError> {
    let views = cluster.views();
    let id = lookup::node(&views, cluster.about.id, &id)?.id;

    let mut warnings = Vec::from_iter(volumes_lost(&views, &id));
    warnings.extend(homes_lost(&views, &id));
    // A node asks about itself before it leaves, which moves its images.
    if id != cluster.about.id {
        warnings.extend(images_lost(&views, &id, Need::Previous));
    } else if !warnings.is_empty() {
        // The `--force` that skips the question about the data also overrides this check.
        warnings.extend(managers::leave_risk(&views, &id).map(|risk| risk.to_string()));
    }
    Ok(Json((!warnings.is_empty()).then(|| warnings.join(". Also, "))))
}

/// Returns a warning that lists the host paths in which services keep data on a node.
fn homes_lost(views: &Views, node: &NodeId) -> Option<String> {
    let described: BTreeSet<String> = ties::written_on(views, node)
        .map(|(_, home)| format!("{} ({})", escape::line(&home.path), home.service))
        .collect();
    (!described.is_empty()).then(|| {
        format!(
            "the data in these host paths is only on that node, and their services wait for it: {}. After you have \
             copied the files to another node, `shoal volume place --force` assigns a path to that node, under the \
             name that `shoal volume ls` shows",
            Vec::from_iter(described).join(", ")
        )
    })
}

/// Returns a warning that lists the needed images which only this member has.
fn images_lost(views: &Views, node: &NodeId, weakest: Need) -> Option<String> {
    describe_lost_images(&copies::lost_with(views, node, &copies::held_by(views, node), weakest))
}

pub(super) fn describe_lost_images(images: &[String]) -> Option<String> {
    const NAMED_MAX: usize = 20;
    if images.is_empty() {
        return None;
    }

    let mut named = images[..images.len().min(NAMED_MAX)].join(", ");
    if images.len() > NAMED_MAX {
        named += &format!(" and {} more", images.len() - NAMED_MAX);
    }
    Some(format!(
        "these images of services or their earlier versions are only on that node: {named}. Unless a registry has \
         them, run `shoal image save` on that machine and `shoal image load` on a manager"
    ))
}

/// Returns a warning that lists a node's volumes and the services that depend on them.
fn volumes_lost(views: &Views, node: &NodeId) -> Option<String> {
    let there = views.volumes.iter().filter(|(_, holder)| *holder == node);
    let volumes: Vec<&str> = there.map(|(name, _)| name.as_str()).collect();
    let is_there = |service: &&Service| {
        let mut ties = service.spec.slot_numbers().filter_map(|slot| Tie::of(views, service, slot));
        ties.any(|tie| tie.node == *node && tie.names().any(|name| views.volumes.contains_key(name)))
    };

    let services: Vec<&str> =
        views.services.iter().filter(is_there).map(|service| service.spec.name.as_str()).collect();
    let wait = if services.is_empty() {
        String::new()
    } else {
        format!(" These services wait for them: {}.", services.join(", "))
    };

    (!volumes.is_empty()).then(|| {
        format!(
            "these volumes are only on that node: {}.{wait} While the node is a member, `shoal volume move` moves a \
             volume elsewhere. After its machine has joined again, `shoal volume place` assigns a volume to it. \
             `shoal backup restore` or `shoal volume import` restores a backup",
            volumes.join(", ")
        )
    })
}

/// Returns a member's desired state.
fn wanted<'a>(views: &'a Views, member: &Member) -> Option<&'a NodeIntent> {
    views.nodes.get(&member.id)
}

fn matches(filters: &Filters, member: &Member, wanted: Option<&NodeIntent>) -> bool {
    let label = |key: &str| wanted.and_then(|wanted| wanted.spec.labels.get(key)).map(String::as_str);
    filters.any("id", |id| member.id.to_string().starts_with(id))
        && filters.any("name", |name| member.meta.name.folded().starts_with(&name.to_ascii_lowercase()))
        && filters.any("role", |role| role.eq_ignore_ascii_case(role_word(member.meta.role)))
        && filters.any("membership", |membership| membership.eq_ignore_ascii_case("accepted"))
        && ["label", "node.label"].into_iter().all(|name| filters.labels(name, label))
        && filters.labels("engine.label", |key: &str| member.meta.labels.get(key).map(String::as_str))
}

/// Returns Docker's name for a role.
pub(crate) fn role_word(role: Role) -> &'static str {
    match role {
        Role::Manager => "manager",
        Role::Worker => "worker",
    }
}

/// Converts Docker's availability. The default is `active`.
pub(crate) fn accept_availability(given: Option<NodeSpecAvailabilityEnum>) -> Availability {
    match given {
        None | Some(NodeSpecAvailabilityEnum::EMPTY | NodeSpecAvailabilityEnum::ACTIVE) => Availability::Active,
        Some(NodeSpecAvailabilityEnum::PAUSE) => Availability::Pause,
        Some(NodeSpecAvailabilityEnum::DRAIN) => Availability::Drain,
    }
}

/// Converts an availability to Docker's type.
pub(crate) fn availability(availability: Availability) -> NodeSpecAvailabilityEnum {
    match availability {
        Availability::Active => NodeSpecAvailabilityEnum::ACTIVE,
        Availability::Pause => NodeSpecAvailabilityEnum::PAUSE,
        Availability::Drain => NodeSpecAvailabilityEnum::DRAIN,
    }
}

/// Returns the manager that is shown as the leader: the oldest manager that is up. It has no special role, but scripts
/// use the leader flag to run something on exactly one node.
fn leader(views: &Views) -> Option<NodeId> {
    let manages = |member: &&Member| member.meta.role == Role::Manager && !views.removed.contains_key(&member.id);
    let joined_ms = |id: &NodeId| views.node_times.get(id).map(|times| times.created_ms).filter(|ms| *ms > 0);
    let up = views.members.iter().filter(manages).filter(|member| member.state.is_up());
    up.map(|member| member.id).min_by_key(|id| (joined_ms(id).unwrap_or(u64::MAX), *id))
}

fn show(views: &Views, member: &Member, leader: Option<NodeId>, root: &TlsInfo) -> Node {
    let wanted = wanted(views, member);
    let times = views.node_times.get(&member.id).copied().unwrap_or_default();
    let meta = &member.meta;
    let amount = |amount: u64| Some(signed(amount));

    let role = match meta.role {
        Role::Manager => NodeSpecRoleEnum::MANAGER,
        Role::Worker => NodeSpecRoleEnum::WORKER,
    };

    let availability = availability(wanted.map_or_default(|wanted| wanted.spec.availability));
    let labels = wanted.map(|wanted| &wanted.spec.labels);
    Node {
        id: Some(member.id.to_string()),
        version: Some(ObjectVersion { index: Some(wanted.map_or(FIRST_INDEX, |wanted| wanted.index)) }),
        spec: Some(NodeSpec {
            labels: Some(labels.into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())).collect()),
            role: Some(role),
            availability: Some(availability),
            ..NodeSpec::default()
        }),
        description: Some(NodeDescription {
            hostname: Some(meta.name.to_string()),
            platform: Some(Platform { architecture: Some(machine(&meta.architecture)), os: Some(meta.os.clone()) }),
            resources: Some(ResourceObject {
                nano_cpus: amount(meta.nano_cpus),
                memory_bytes: amount(meta.memory_bytes),
                generic_resources: super::spec::generic_resources_of(meta),
            }),
            engine: Some(EngineDescription {
                engine_version: Some(meta.software.clone()),
                labels: Some(
                    meta.labels.clone().into_iter().filter(|(key, _)| !key.starts_with(LABEL_PREFIX)).collect(),
                ),
                plugins: Some(plugins::describe(views, &member.id)),
            }),
            tls_info: trust::tls_info_of(root, views, &member.id),
        }),
        status: Some(status(views, member)),
        manager_status: (meta.role == Role::Manager).then(|| manager_status(member, leader)),
        created_at: Some(rfc3339(times.created_ms)),
        updated_at: Some(rfc3339(times.updated_ms.max(times.created_ms))),
    }
}

fn status(views: &Views, member: &Member) -> NodeStatus {
    let (state, message) = match member.state {
        MemberState::Alive => (NodeState::READY, None),
        MemberState::Suspect => (NodeState::READY, Some("missed a probe")),
        MemberState::Down => (NodeState::DOWN, Some("not responding")),
        MemberState::Left => (NodeState::DOWN, Some("left the cluster")),
    };

    NodeStatus {
        state: Some(state),
        message: message.map(str::to_owned).or_else(|| conditions::of(views, &member.id).next()),
        addr: Some(member.meta.gossip.ip().to_canonical().to_string()),
    }
}

fn manager_status(member: &Member, leader: Option<NodeId>) -> ManagerStatus {
    let reachability = if member.state.is_up() { Reachability::REACHABLE } else { Reachability::UNREACHABLE };
    ManagerStatus {
        leader: Some(leader == Some(member.id)),
        reachability: Some(reachability),
        addr: Some(member.meta.gossip.to_string()),
    }
}

/// Converts an architecture to the kernel's name for it, which Docker shows for nodes.
pub(crate) fn machine(architecture: &str) -> String {
    match architecture {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    }
    .to_owned()
}

/// `GET /shoal/nodes/{id or name}/drain`
pub(crate) async fn drain_status(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
) -> Result<Json<DrainStatus>, ApiError> {
    let views = cluster.views();
    let id = lookup::node(&views, cluster.about.id, &id)?.id;
    Ok(Json(drain::status(views, id).await.map_err(|error| ApiError::internal(&error))?))
}
