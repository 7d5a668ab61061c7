//! Checks the objects that a command of a deploy key would write. A command that is not listed here is denied.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use shoal_cluster::intent::model::deployment::rollback::StackRollback;
use shoal_cluster::intent::model::deployment::{Deployed, Deployment, Reversal, STACK_LABEL, reversible};
use shoal_cluster::intent::model::object::{Data, DataKind, ObjectName};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::https::options::BASIC_AUTH_LABEL;
use shoal_cluster::intent::model::service::restrictions::Attachments;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::plan::ports::{CHOSEN_COUNT, CHOSEN_FIRST};
use shoal_cluster::{Command, CommandError, ObjectId, ServiceId, Views};
use shoal_engine::driver::commands::ApplyError;
use shoal_engine::standalone::networks::cluster_bridges::needs_bridge;

use super::meaning::{self, canonical};
use super::ownership::{Ownership, has_prefix};
use super::privileges::{self, Class};
use super::{deny, stack_of};

/// The range from which the core chooses published ports.
const AUTOMATIC_PORTS: Range<u16> = CHOSEN_FIRST..CHOSEN_FIRST + CHOSEN_COUNT;

/// The label in which a stack repeats the image of a service as its file names it, with any digest.
const IMAGE_LABEL: &str = "com.docker.stack.image";

type Checked<T = ()> = Result<T, ApplyError>;

pub(super) fn check(ownership: &Ownership<'_>, command: &Command) -> Checked {
    match command {
        Command::InDeployment { deployment, command } => {
            check_stack(ownership, deployment)?;
            check(ownership, command)
        }
        Command::CreateService(spec) => check_spec(ownership, None, spec),
        Command::UpdateService { id, version, spec } | Command::DeployService { id, version, spec } => {
            check_spec(ownership, Some(service_at(ownership, id, *version)?), spec)
        }
        Command::RollbackService { id, version, to } => {
            check_rollback(ownership, service_at(ownership, id, *version)?, *to)
        }
        // It affects only the stack of the surrounding deployment.
        Command::RecordRelease(_) => Ok(()),
        Command::RollbackStack(deployment) => check_stack_rollback(ownership, deployment),
        Command::PromoteCanary(id) | Command::RunJob(id) => own_service(ownership, id).map(drop),
        Command::RemoveService(id) => check_removal(ownership, own_service(ownership, id)?),
        Command::CreateNetwork { spec, .. } if needs_bridge(spec) => {
            deny("the deploy role cannot create a bridge network: use the overlay driver")
        }
        Command::CreateNetwork { new, .. } => {
            check_new(ownership, "network", new.name.as_str(), &new.labels)?;
            check_plain_labels(&new.labels)
        }
        Command::RemoveNetwork(id) => match ownership.views.networks.values().find(|network| network.id == *id) {
            Some(network) => {
                check_creatable(ownership, "network", network.name.as_str(), &network.labels)?;
                if needs_bridge(&network.spec) {
                    return deny_removal("network", network.name.as_str(), "its bridge driver");
                }
                Ok(())
            }
            None => Err(CommandError::NoSuchObject { what: "network", name: id.to_string() }.into()),
        },
        Command::CreateData { kind, new, .. } => {
            check_new(ownership, kind.word(), new.name.as_str(), &new.labels)?;
            check_named_users(ownership, *kind, &new.name)?;
            check_plain_labels(&new.labels)
        }
        Command::UpdateData { kind, id, .. } => check_replaceable(ownership, *kind, find_data(ownership, *kind, id)?),
        Command::RemoveData { kind, id } => {
            let data = find_data(ownership, *kind, id)?;
            check_creatable(ownership, kind.word(), data.name.as_str(), &data.labels)?;
            check_replaceable(ownership, *kind, data)
        }
        Command::LabelData { kind, id, labels, .. } => check_relabel(ownership, *kind, id, labels),
        Command::PlaceVolumes { names, .. } => names.iter().try_for_each(|name| check_new_volume(ownership, name)),
        _ => deny("this change needs the admin role"),
    }
}

fn check_stack(ownership: &Ownership<'_>, deployment: &Deployment) -> Checked {
    if !ownership.scope.stacks.contains(&deployment.stack) {
        return deny(format!("stack {} is not one of your stacks ({})", deployment.stack, stacks(ownership)));
    }
    Ok(())
}

/// A key may choose the node of its own volume before that volume has been created, as a constraint could.
fn check_new_volume(ownership: &Ownership<'_>, name: &VolumeName) -> Checked {
    if !ownership.has_volume(name) || ownership.views.created_volumes.contains(name) {
        return deny(format!("the deploy role cannot place volume {name}: ask an administrator to deploy this change"));
    }
    Ok(())
}

fn stacks(ownership: &Ownership<'_>) -> String {
    ownership.scope.stacks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn check_own(ownership: &Ownership<'_>, noun: &str, name: &str, labels: &BTreeMap<String, String>) -> Checked {
    if !ownership.has_object(labels) {
        let stacks = stacks(ownership);
        return deny(format!("{noun} {name} is not in one of your stacks ({stacks}): see its label {STACK_LABEL}"));
    }
    Ok(())
}

fn check_new(ownership: &Ownership<'_>, noun: &str, name: &str, labels: &BTreeMap<String, String>) -> Checked {
    check_own(ownership, noun, name, labels)?;
    if ownership.has_name(name, &['_']) {
        return Ok(());
    }

    match ownership.owners_of(name, &['_']).into_iter().find(|stack| !ownership.scope.has_stack(stack)) {
        Some(other) => deny(format!("the {noun} name {name} belongs to stack {other}: choose another name")),
        None => deny(format!("the name of {noun} {name} must start with {}_", stack_of(labels).unwrap_or_default())),
    }
}

fn check_plain_labels(labels: &BTreeMap<String, String>) -> Checked {
    match labels.keys().find(|key| key.starts_with("shoal.")) {
        Some(key) => deny(format!("only an administrator can write an object with the label {key:.80}")),
        None => Ok(()),
    }
}

/// Checks that the key could create an object with this name and these labels again after removing it.
fn check_creatable(ownership: &Ownership<'_>, noun: &str, name: &str, labels: &BTreeMap<String, String>) -> Checked {
    check_name_creatable(ownership, noun, name, labels)?;
    check_plain_labels(labels)
}

fn check_name_creatable(
    ownership: &Ownership<'_>,
    noun: &str,
    name: &str,
    labels: &BTreeMap<String, String>,
) -> Checked {
    check_own(ownership, noun, name, labels)?;
    if !ownership.has_name(name, &['_']) {
        return deny_removal(noun, name, "a name that does not belong to its stack");
    }
    Ok(())
}

/// Docker's `stack deploy --prune` removes first. Without this check, a renamed service would stay down.
fn check_removal(ownership: &Ownership<'_>, service: &Service) -> Checked {
    let spec = &service.spec;
    check_name_creatable(ownership, "service", spec.name.as_str(), &spec.labels)?;

    match privileges::of(ownership, &canonical(spec)).first() {
        Some(privilege) => deny_removal("service", spec.name.as_str(), &privilege.what),
        None => Ok(()),
    }
}

fn deny_removal(noun: &str, name: &str, setting: &str) -> Checked {
    deny(format!(
        "the deploy role cannot remove {noun} {name}, because it could not create it again with {setting:.300}: ask \
         an administrator to remove or rename it"
    ))
}

fn own_service<'a>(ownership: &Ownership<'a>, id: &ServiceId) -> Checked<&'a Service> {
    let service = ownership.views.service(id);
    let service = service.ok_or(CommandError::NoSuchService(*id))?;
    check_own(ownership, "service", service.spec.name.as_str(), &service.spec.labels)?;
    Ok(service)
}

/// The core compares the index again, so a command applies only to the version that was checked.
fn service_at<'a>(ownership: &Ownership<'a>, id: &ServiceId, index: u64) -> Checked<&'a Service> {
    let service = own_service(ownership, id)?;
    if service.index != index {
        let name = service.spec.name.to_string();
        return Err(CommandError::OutOfSequence { what: "service", name, named: index }.into());
    }
    Ok(service)
}

/// Checks that a service may get this spec.
fn check_spec(ownership: &Ownership<'_>, current: Option<&Service>, spec: &ServiceSpec) -> Checked {
    let name = spec.name.as_str();
    let Some(service) = current else {
        check_new(ownership, "service", name, &spec.labels)?;
        return check_privileges(ownership, None, spec);
    };
    check_own(ownership, "service", name, &spec.labels)?;

    let verdict = ownership.views.verdict(&service.id);
    let before = &service.spec;
    let after = with_assigned_ports(spec, before);
    check_privileges(ownership, Some(before), &after)?;

    if let Some(reason) = privileges::reason_for_lock(before)
        && let Some(part) = meaning::difference(before, &after)
    {
        let part = meaning::difference(&canonical(before), &canonical(&after)).unwrap_or(part);
        return deny(format!(
            "the deploy role cannot change the {part} of service {name}, which reaches the host through \
             {reason:.300}: undo the change, or ask an administrator to deploy it"
        ));
    }

    // An update that fails on purpose returns to the last complete version, which an administrator may be replacing.
    if service.in_use(verdict).count() > 1 {
        let allowed = privileges::of(ownership, &canonical(before));
        let restored = privileges::of(ownership, &canonical(&service.last_working(verdict.into())));
        if let Some(lost) = restored.difference(&allowed).next() {
            return deny(format!(
                "an unfinished update of service {name} changes {}: wait until it has completed",
                lost.what
            ));
        }
    }
    Ok(())
}

fn check_privileges(ownership: &Ownership<'_>, before: Option<&ServiceSpec>, spec: &ServiceSpec) -> Checked {
    let old = before.map_or_default(|before| privileges::of(ownership, &canonical(before)));
    let new = privileges::of(ownership, &canonical(spec));

    let added = new.difference(&old).map(|privilege| ("add or change", privilege));
    let removed = old.difference(&new).filter(|privilege| privilege.class != Class::Shared);
    match added.chain(removed.map(|privilege| ("remove", privilege))).next() {
        Some((verb, privilege)) => deny(format!(
            "the deploy role cannot {verb} {:.300} in service {}: ask an administrator to deploy this change",
            privilege.what, spec.name
        )),
        None => Ok(()),
    }
}

/// Fills in the ports that were chosen automatically, and that an update therefore keeps.
fn with_assigned_ports(spec: &ServiceSpec, before: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    let mut unused = before.endpoint.ports.clone();
    unused.retain(|old| AUTOMATIC_PORTS.contains(&old.published) && !spec.endpoint.ports.contains(old));

    for port in spec.endpoint.ports.iter_mut().filter(|port| port.published == 0) {
        if let Some(index) = unused.iter().position(|old| (old.target, old.protocol) == (port.target, port.protocol)) {
            port.published = unused.remove(index).published;
        }
    }
    spec
}

/// Implements [`Permissions::keep_locked`](super::Permissions::keep_locked). The check that follows it stays exact, so
/// a mistake in the comparison here cannot let a key change a locked service.
pub(super) fn keep_locked(before: &ServiceSpec, spec: &mut ServiceSpec) -> Option<String> {
    let reason = privileges::reason_for_lock(before)?;
    let mut meant = with_assigned_ports(spec, before);
    let asks_for_other_image = meant.task.image.digest != before.task.image.digest;

    // If the file itself names another digest, the label differs too.
    if before.labels.contains_key(IMAGE_LABEL) {
        meant.task.image.digest.clone_from(&before.task.image.digest);
    }
    if meaning::difference(&canonical(before), &canonical(&meant)).is_some() {
        return None;
    }

    meaning::copy_code(before, spec);
    asks_for_other_image.then(|| {
        format!(
            "service {} keeps its current image, because it reaches the host through {reason:.300}: only an \
             administrator can deploy a newer image of {}",
            before.name, before.task.image.reference
        )
    })
}

fn check_rollback(ownership: &Ownership<'_>, service: &Service, to: Option<u64>) -> Checked {
    // The rollout can complete or fail before the command runs, which changes the target.
    let if_completed = service.rollback_target(to, Verdict::Completed.into(), None);
    let is_unfinished = ownership.views.verdict(&service.id) != Verdict::Completed;
    let if_failed = if is_unfinished { service.rollback_target(to, Verdict::RolledBack.into(), None) } else { None };

    let mut targets = [ownership.views.rollback_target(service, to), if_completed, if_failed].into_iter().flatten();
    targets.try_for_each(|mut kept| {
        let attachments = Attachments::of(&kept.spec, &service.spec, &ownership.views.networks);
        kept.spec.keep_restrictions(&service.spec, &[], &attachments);
        check_spec(ownership, Some(service), &kept.spec)
    })
}

fn check_stack_rollback(ownership: &Ownership<'_>, deployment: &Deployment) -> Checked {
    check_stack(ownership, deployment)?;
    let Views { deployments, releases, encrypted, services, secrets, networks, .. } = ownership.views;
    let recorded = deployments.with_continued(deployment, releases);
    let changes = reversible(&recorded, encrypted, |name| services.named(name.as_str()));
    let in_force = services.iter().map(|service| &service.spec);
    let StackRollback { changes, .. } = StackRollback::new(changes, in_force, secrets, networks);

    // The services can refer to objects that the same rollback restores.
    let mut views = ownership.views.clone();
    for undo in &changes {
        match &undo.change {
            Deployed::Data { kind, data, .. } => {
                check_replaceable(ownership, *kind, data)?;
                let objects = if *kind == DataKind::Secret { &mut views.secrets } else { &mut views.configs };
                let listed = Arc::make_mut(objects).entry(data.name.clone()).or_insert_with(|| data.clone());
                check_replaceable(ownership, *kind, listed)?;
            }
            Deployed::RemovedNetwork(network) => {
                check_own(ownership, "network", network.name.as_str(), &network.labels)?;
                Arc::make_mut(&mut views.networks).entry(network.name.clone()).or_insert_with(|| network.clone());
            }
            Deployed::CreatedService(_) | Deployed::UpdatedService(_) | Deployed::RemovedService(_) => {}
        }
    }

    let restored = Ownership::new(&views, ownership.scope);
    for undo in changes {
        let current = undo.change.service().and_then(|name| views.services.named(name.as_str()));
        if let Some(service) = current {
            own_service(&restored, &service.id)?;
        }

        let in_force = current.map(|service| &service.spec);
        match undo.reversal(in_force, false) {
            Reversal::Create(spec) | Reversal::Update(spec) => check_spec(&restored, current, &spec)?,
            Reversal::Remove => current.map_or(Ok(()), |service| check_removal(&restored, service))?,
            Reversal::SkipJob | Reversal::Obsolete | Reversal::ChangedSince => {}
        }
    }
    Ok(())
}

fn find_data<'a>(ownership: &Ownership<'a>, kind: DataKind, id: &ObjectId) -> Checked<&'a Data> {
    let found = ownership.views.data(kind).values().find(|data| data.id == *id);
    found.ok_or_else(|| CommandError::NoSuchObject { what: kind.word(), name: id.to_string() }.into())
}

fn check_relabel(
    ownership: &Ownership<'_>,
    kind: DataKind,
    id: &ObjectId,
    labels: &BTreeMap<String, String>,
) -> Checked {
    let data = find_data(ownership, kind, id)?;
    for labels_of_version in [&data.labels, labels] {
        check_own(ownership, kind.word(), data.name.as_str(), labels_of_version)?;
        // Docker's client writes the same labels again in every deployment.
        if data.labels != *labels {
            check_plain_labels(labels_of_version)?;
        }
    }
    Ok(())
}

fn check_replaceable(ownership: &Ownership<'_>, kind: DataKind, data: &Data) -> Checked {
    check_own(ownership, kind.word(), data.name.as_str(), &data.labels)?;
    check_plain_labels(&data.labels)?;
    check_named_users(ownership, kind, &data.name)?;

    match ownership.protected().find(|spec| spec.task.container.files.iter().any(|file| file.id == data.id)) {
        Some(user) => deny(format!(
            "{} {} is used by service {}, which you cannot change: ask an administrator",
            kind.word(),
            data.name,
            user.name
        )),
        None => Ok(()),
    }
}

/// Protects the settings that refer to a secret by its name. A new secret would also change them.
fn check_named_users(ownership: &Ownership<'_>, kind: DataKind, name: &ObjectName) -> Checked {
    if kind != DataKind::Secret {
        return Ok(());
    }

    let views = ownership.views;
    let mut accounts = views.certificates.settings.iter().filter_map(|settings| settings.external_account.as_ref());
    if accounts.any(|account| account.secret == *name)
        || views.certificates.zones.iter().any(|zone| zone.provider_with(name).is_some())
    {
        return deny(format!("secret {name} is used to order certificates: ask an administrator"));
    }

    for spec in views.services.iter().map(|service| &service.spec) {
        let Some(label) = spec.labels.get(BASIC_AUTH_LABEL) else { continue };
        let in_stack = stack_of(&spec.labels).map(|stack| format!("{stack}_{label}"));
        let is_named = label == name.as_str() || in_stack.as_deref() == Some(name.as_str());
        let has_other = spec.password_secret(&views.secrets).is_some_and(|secret| secret.name != *name);
        if is_named && (has_other || ownership.protected().any(|protected| protected.name == spec.name)) {
            return deny(format!("secret {name} sets the passwords of service {}: ask an administrator", spec.name));
        }
    }
    Ok(())
}

/// Keeps an administrator from putting the data of a new stack `shop_eu` into the volume `eu_db` of the stack `shop`,
/// which a deploy key could have mounted in advance.
pub(super) fn check_overlap(views: &Views, command: &Command) -> Checked {
    let spec = match command {
        Command::InDeployment { command, .. } => return check_overlap(views, command),
        Command::CreateService(spec) | Command::UpdateService { spec, .. } | Command::DeployService { spec, .. } => {
            spec
        }
        _ => return Ok(()),
    };
    let Some(stack) = stack_of(&spec.labels) else { return Ok(()) };
    let current = views.services.named(spec.name.as_str());

    let scopes = views.monitoring.grants.iter().map(|grant| &grant.scope).filter(|scope| !scope.has_stack(stack));
    for shorter in scopes.flat_map(|scope| &scope.stacks).filter(|other| has_prefix(stack, other.as_str(), &['_'])) {
        for volume in spec.volumes() {
            let mut users = views.services.iter().filter(|service| service.spec.may_mount_volume(&volume));
            if has_prefix(volume.as_str(), stack, &['_'])
                && !current.is_some_and(|service| service.spec.may_mount_volume(&volume))
                && users.any(|service| service.spec.is_in_stack(shorter))
            {
                return deny(format!(
                    "stack {shorter} has a deploy key and already mounts the volume {volume}: rename the volume or \
                     the stack {stack}"
                ));
            }
        }
    }
    Ok(())
}
