//! Computes the steps that turn the existing objects into the stack that the Compose files declare.
//!
//! Planning has no side effects, so the steps that `--dry-run` prints are the steps that a deployment executes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{bail, ensure};
use bollard::models::{Secret, ServiceSpec, ServiceUpdateStatus, ServiceUpdateStatusStateEnum as UpdateState};
use shoal_compose::{Condition, IMAGE_LABEL, Network, SecretOrConfig, Stack, is_scheduled};
use shoal_images::Reference;

use super::diff;
use super::existing::{Existing, Owned, stack_of};
use super::step::{Change, Step};
use crate::commands::data::decoded;
use crate::commands::objects::ObjectKind;
use crate::commands::service::{force_update, image_of, is_job, reloads_files};

/// The service label of a job that has not run since a deployment changed one of its secrets or configs.
pub(super) const RERUN_LABEL: &str = "shoal.stack.rerun";

/// The options of a deployment that affect its plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PlanOptions {
    /// Remove the stack's objects that the files no longer declare.
    pub(super) prune: bool,
}

/// Returns the steps of a deployment. Services are sorted by name, and are deployed when their dependencies allow it.
///
/// # Errors
/// Fails if an external object is missing, or if a declared object belongs to another stack or cannot be changed. The
/// error lists all problems.
pub(super) fn deploy(
    stack: &Stack,
    name: &str,
    existing: &Existing,
    options: PlanOptions,
) -> anyhow::Result<Vec<Step>> {
    let networks = stack.networks.iter().map(|declared| network(declared, name, existing));
    let blobs = [(ObjectKind::Secret, &stack.secrets), (ObjectKind::Config, &stack.configs)].into_iter();
    let blobs = blobs.flat_map(|(kind, blobs)| blobs.iter().map(move |blob| data(kind, blob, name, existing)));

    let mut steps = Vec::new();
    let mut errors = Vec::new();
    for step in networks.chain(blobs) {
        match step {
            Ok(step) => steps.extend(step),
            Err(error) => errors.push(error.to_string()),
        }
    }

    let edited: Vec<Step> =
        steps.iter().filter(|step| matches!(step.change, Change::ReplaceData { .. })).cloned().collect();
    for spec in &stack.services {
        let one_shot = stack.is_awaited(spec.name.as_deref().unwrap_or_default(), Condition::Completed);
        let mut spec = spec.clone();
        let current = spec.name.as_deref().and_then(|name| existing.service(name)?.spec.as_ref());
        let kept = current.map_or_default(|current| stack.docker_readings.keep_deployed(&mut spec, current));

        match service(spec, name, existing, &edited, one_shot) {
            Ok(step) => steps.push(with_order(with_kept_values(step, kept), stack)),
            Err(error) => errors.push(error.to_string()),
        }
    }

    pin_images(&mut steps, &existing.images);

    let declared = declared(stack);
    for owned in existing.of_stack(name) {
        if declared.contains(&key(owned.kind, owned.name)) {
            continue;
        }
        if options.prune {
            steps.push(removed(&owned));
        } else if owned.kind == ObjectKind::Service && stack.skipped.iter().any(|name| name == owned.name) {
            steps.push(step(owned.kind, owned.name, Change::NotPruned, "profile not selected, --prune removes it"));
        } else {
            steps.push(step(owned.kind, owned.name, Change::NotPruned, "not in the files, --prune removes it"));
        }
    }

    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(steps)
}

/// Returns `true` if a service that changes has dependencies.
pub(super) fn is_ordered(stack: &Stack, steps: &[Step]) -> bool {
    let changes = |step: &&Step| step.kind == ObjectKind::Service && !matches!(step.change, Change::Unchanged { .. });
    steps.iter().filter(changes).any(|step| stack.dependencies.contains_key(&step.name))
}

/// Returns `true` if an image is given by its digest or ID, so that there is no tag to resolve.
fn is_pinned(image: &str) -> bool {
    image.contains("sha256:")
}

/// Returns the images without a digest that the steps give to services.
pub(super) fn unpinned_images(steps: &[Step]) -> BTreeSet<String> {
    let mut images = BTreeSet::new();
    for step in steps {
        if let Change::CreateService(spec) | Change::UpdateService { spec, .. } = &step.change
            && let Some(image) = image_of(spec)
            && !is_pinned(image)
        {
            images.insert(image.to_owned());
        }
    }
    images
}

/// Pins the image of each step to the digest that its tag had when the deployment began. The node would resolve the
/// tag when the step is executed, so a service could get another image than its build or its migration.
pub(super) fn pin_images(steps: &mut [Step], digests: &BTreeMap<String, Result<String, String>>) {
    for step in steps {
        pin_image(step, digests);
    }
}

fn pin_image(step: &mut Step, digests: &BTreeMap<String, Result<String, String>>) {
    let (Change::CreateService(spec) | Change::UpdateService { spec, .. }) = &mut step.change else { return };
    let container = spec.task_template.as_mut().and_then(|task| task.container_spec.as_mut());
    let Some(image) = container.and_then(|container| container.image.as_mut()) else { return };

    if let Some(Ok(digest)) = digests.get(image.as_str())
        && !digest.is_empty()
        && !is_pinned(image)
    {
        // The node adds the default tag only to a name without a digest.
        let has_tag = image.rsplit('/').next().is_some_and(|last| last.contains(':'));
        let tag = if has_tag { "" } else { ":latest" };
        *image = format!("{image}{tag}@{digest}");
    }
}

pub(super) fn image_label(spec: &ServiceSpec) -> Option<&String> {
    spec.labels.as_ref()?.get(IMAGE_LABEL)
}

/// Adds the variables and labels that keep Docker's reading to the note of a step.
fn with_kept_values(mut step: Step, kept: BTreeSet<String>) -> Step {
    if !kept.is_empty() {
        let separator = if step.note.is_empty() { "" } else { "; " };
        let names = kept.into_iter().collect::<Vec<_>>().join(", ");
        step.note = format!("{}{separator}keeps {names} as `docker stack deploy` reads them", step.note);
    }
    step
}

/// Adds the dependencies of a service to the note of a step that changes it.
fn with_order(mut step: Step, stack: &Stack) -> Step {
    if let Some(dependencies) = stack.dependencies.get(&step.name)
        && !matches!(step.change, Change::Unchanged { .. })
    {
        let names: Vec<&str> = dependencies.iter().map(|dependency| dependency.service.as_str()).collect();
        let separator = if step.note.is_empty() { "" } else { "; " };
        step.note = format!("{}{separator}after {}", step.note, names.join(", "));
    }
    step
}

/// Returns the keys of all objects that a stack declares, including external objects.
fn declared(stack: &Stack) -> BTreeSet<(ObjectKind, String)> {
    let networks = stack.networks.iter().map(|network| (ObjectKind::Network, &network.name));
    let secrets = stack.secrets.iter().map(|blob| (ObjectKind::Secret, &blob.name));
    let configs = stack.configs.iter().map(|blob| (ObjectKind::Config, &blob.name));
    let services = stack.services.iter().filter_map(|spec| Some((ObjectKind::Service, spec.name.as_ref()?)));
    networks.chain(secrets).chain(configs).chain(services).map(|(kind, name)| key(kind, name)).collect()
}

/// Returns the key that identifies an object. Service names are case-insensitive.
fn key(kind: ObjectKind, name: &str) -> (ObjectKind, String) {
    (kind, if kind == ObjectKind::Service { name.to_ascii_lowercase() } else { name.to_owned() })
}

/// Returns the steps that remove a stack.
pub(super) fn removal(existing: &Existing, name: &str) -> Vec<Step> {
    existing.of_stack(name).iter().map(removed).collect()
}

fn removed(owned: &Owned<'_>) -> Step {
    step(owned.kind, owned.name, Change::Remove { id: owned.id.to_owned() }, "")
}

fn unchanged(kind: ObjectKind, name: &str, id: &str, note: &str) -> Step {
    step(kind, name, Change::Unchanged { id: id.to_owned() }, note)
}

fn step(kind: ObjectKind, name: &str, change: Change, note: &str) -> Step {
    Step { kind, name: name.to_owned(), change, note: note.to_owned() }
}

/// Returns an error if an existing object belongs to another stack or to no stack.
fn check_owner(
    kind: ObjectKind,
    name: &str,
    stack: &str,
    labels: Option<&HashMap<String, String>>,
) -> anyhow::Result<()> {
    let ownership = match stack_of(labels) {
        Some(owner) if owner == stack => return Ok(()),
        Some(owner) => format!("belongs to the stack {owner}"),
        None => "belongs to no stack".to_owned(),
    };

    let word = kind.word();
    match kind {
        ObjectKind::Service => bail!(
            "the {word} {name} already exists and {ownership}: remove it with `shoal {word} rm {name}`, or choose another \
             stack name"
        ),
        ObjectKind::Network | ObjectKind::Secret | ObjectKind::Config => bail!(
            "the {word} {name} already exists and {ownership}: declare it with `external: true`, or choose another `name:` \
             in the file"
        ),
    }
}

fn network(declared: &Network, stack: &str, existing: &Existing) -> anyhow::Result<Option<Step>> {
    let name = declared.name.as_str();
    let Some(found) = existing.networks.get(name) else {
        ensure!(
            !declared.external,
            "the external network {name} does not exist: create it with `shoal network create {name}`, after removing \
             any local network with that name"
        );
        return Ok(Some(step(ObjectKind::Network, name, Change::CreateNetwork(declared.clone()), "")));
    };
    let internal = found.internal.unwrap_or_default();
    if declared.external {
        ensure!(
            internal || !declared.internal,
            "the external network {name} has outbound access, but the file says `internal: true`: use a network that \
             was created with `shoal network create --internal`"
        );
        return Ok(None);
    }
    check_owner(ObjectKind::Network, name, stack, found.labels.as_ref())?;

    let attachable = found.attachable.unwrap_or_default();
    for (key, has, wanted) in
        [("internal", internal, declared.internal), ("attachable", attachable, declared.attachable)]
    {
        ensure!(
            has == wanted,
            "the network {name} has `{key}: {has}`, and a network cannot be changed: to get `{key}: {wanted}`, add \
             `name: {}` to the network in the file, which moves the services to a new network",
            unused_network_name(name, existing)
        );
    }

    // Labels and subnets do not affect the traffic.
    let has_labels = found.labels.as_ref() == Some(&declared.labels);
    let note = if has_labels { "" } else { "keeps the labels that it was created with" };
    Ok(Some(unchanged(ObjectKind::Network, name, found.id.as_deref().unwrap_or(name), note)))
}

fn unused_network_name(name: &str, existing: &Existing) -> String {
    let mut number = 2;
    while existing.networks.contains_key(&format!("{name}_{number}")) {
        number += 1;
    }
    format!("{name}_{number}")
}

fn data(kind: ObjectKind, blob: &SecretOrConfig, stack: &str, existing: &Existing) -> anyhow::Result<Option<Step>> {
    let word = kind.word();
    let name = blob.name.as_str();
    let found = existing.data(kind).get(name);
    let Some(bytes) = &blob.data else {
        ensure!(
            found.is_some(),
            "the external {word} {name} does not exist: create it with `shoal {word} create {name} FILE`"
        );
        return Ok(None);
    };
    let Some(Secret { id, version, spec, .. }) = found else {
        return Ok(Some(step(kind, name, Change::CreateData(blob.clone()), "")));
    };
    let labels = spec.as_ref().and_then(|spec| spec.labels.as_ref());
    check_owner(kind, name, stack, labels)?;

    let template_driver = spec.as_ref().and_then(|spec| Some(&spec.templating.as_ref()?.name));
    ensure!(
        template_driver == blob.template_driver.as_ref(),
        "the `template_driver` of the existing {word} {name} cannot be changed: give the {word} a new `name`"
    );

    // The API never returns the contents of a secret, so the node has compared them.
    let same_contents = match kind {
        ObjectKind::Config => spec.as_ref().and_then(decoded).map(|shown| shown == *bytes),
        _ => existing.equal_secrets.get(name).copied(),
    };

    let id = id.clone().unwrap_or_else(|| name.to_owned());
    let version = version.as_ref().and_then(|version| version.index).unwrap_or_default();
    let same_labels = labels == Some(&blob.labels);
    let blob = blob.clone();
    let (change, note) = match (same_labels, same_contents) {
        (_, Some(false)) => {
            let note = if same_labels { "contents" } else { "contents, labels" };
            (Change::ReplaceData { id, version, blob, same_labels }, note)
        }
        (true, Some(true)) => (Change::Unchanged { id }, ""),
        (true, None) => (Change::CompareData { id, version, blob }, "the node compares the contents during deployment"),
        (false, _) => (Change::LabelData { id, version, blob }, "labels"),
    };
    Ok(Some(step(kind, name, change, note)))
}

/// Returns the error for contents that turn out to differ, although they could not be compared in advance.
pub(super) fn changed_contents_error(kind: ObjectKind, name: &str) -> String {
    let word = kind.word();
    format!(
        "the {word} {name} already exists with different contents, and this node cannot replace them in a deployment: \
         run `shoal {word} update {name} FILE` first"
    )
}

/// Returns `true` if the tasks of a service get this secret or config.
pub(super) fn mounts_file(spec: &ServiceSpec, kind: ObjectKind, name: &str) -> bool {
    let Some(container) = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()) else {
        return false;
    };
    match kind {
        ObjectKind::Secret => container.secrets.iter().flatten().any(|file| file.secret_name.as_deref() == Some(name)),
        ObjectKind::Config => container.configs.iter().flatten().any(|file| file.config_name.as_deref() == Some(name)),
        ObjectKind::Network | ObjectKind::Service => false,
    }
}

/// Returns `true` for a job without a schedule.
pub(super) fn runs_when_deployed(spec: &ServiceSpec) -> bool {
    is_job(spec) && !is_scheduled(spec)
}

/// Plans one service. `edited` has the steps that replace the contents of secrets and configs, and `one_shot` means
/// that other services wait for this service to complete.
fn service(
    mut spec: ServiceSpec,
    stack: &str,
    existing: &Existing,
    edited: &[Step],
    one_shot: bool,
) -> anyhow::Result<Step> {
    fill_ids(&mut spec, |kind, name| existing.data(kind).get(name)?.id.clone());
    let name = spec.name.clone().unwrap_or_default();
    let resolved = image_label(&spec).and_then(|image| existing.images.get(image));
    let Some(found) = existing.service(&name) else {
        if let Some(Err(why)) = resolved {
            bail!("the service {name} cannot be created: {why}");
        }
        return Ok(step(ObjectKind::Service, &name, Change::CreateService(Box::new(spec)), ""));
    };

    let current = found.spec.clone().unwrap_or_default();
    check_owner(ObjectKind::Service, &name, stack, current.labels.as_ref())?;
    // The node would reject the update only after the stack's secrets and configs have been replaced.
    if let Some(Err(why)) = resolved
        && image_label(&spec) != image_label(&current)
    {
        bail!("the service {name} cannot be updated: {why}");
    }

    let id = found.id.clone().unwrap_or_else(|| name.clone());
    let progress = existing.progress.get(&id);

    // A one-shot service is expected to exit, so its exit is neither a failed update nor a reason to run it again.
    let has_done_its_work = one_shot && progress.is_some_and(|progress| progress.has_completed);

    // After a failed update the image is resolved again, because a rollback has restored the previous image.
    let is_applied = found.update_status.as_ref().is_none_or(is_update_applied) || has_done_its_work;
    let digest = resolved.and_then(|resolved| resolved.as_ref().ok());
    carry_over(&mut spec, &current, |pinned| is_applied && digest.is_none_or(|digest| digest == pinned));

    let is_marked = current.labels.as_ref().is_some_and(|labels| labels.contains_key(RERUN_LABEL));
    let variables = diff::changed_variables(&spec, &current).join(" ");
    let mut differ = diff::differences(&spec, &with_network_names(current, existing));
    if let Some(field) = differ.iter_mut().find(|field| *field == diff::ENVIRONMENT && !variables.is_empty()) {
        *field += &format!(" [{variables}]");
    }
    if !is_applied {
        differ.push("its last update did not complete".to_owned());
    }

    let files = changed_files(&spec, &id, existing, edited);
    if progress.is_some_and(|progress| progress.needs_forced_update) && !has_done_its_work {
        differ.push("its last run failed".to_owned());
        force_update(&mut spec);
    } else if runs_when_deployed(&spec) && (is_marked || !files.is_empty()) {
        differ.push("runs again".to_owned());
        force_update(&mut spec);
    }

    if differ.is_empty() && !files.is_empty() && !is_job(&spec) {
        let files = files.join(", ");
        return Ok(if reloads_files(&spec) {
            unchanged(ObjectKind::Service, &name, &id, &format!("reloads {files}"))
        } else {
            step(ObjectKind::Service, &name, Change::Restart { id }, &files)
        });
    }
    if differ.is_empty() {
        let note =
            if matches!(resolved, Some(Err(_))) { "cannot resolve the tag, keeping the current image" } else { "" };
        return Ok(unchanged(ObjectKind::Service, &name, &id, note));
    }

    differ.extend(files);
    let version = found.version.as_ref().and_then(|version| version.index).unwrap_or_default();
    let change = Change::UpdateService { id, version, spec: Box::new(spec) };
    Ok(step(ObjectKind::Service, &name, change, &differ.join(", ")))
}

/// Names the secrets and configs of which a service gets another version.
fn changed_files(spec: &ServiceSpec, id: &str, existing: &Existing, edited: &[Step]) -> Vec<String> {
    let edited = edited.iter().filter(|file| mounts_file(spec, file.kind, &file.name));
    let mut files: Vec<String> = edited.map(|file| format!("{} {}", file.kind.word(), file.name)).collect();

    for file in existing.outdated.iter().filter(|file| file.service_id == id) {
        let name = format!("{} {}", file.kind.word(), file.name);
        if !files.contains(&name) {
            files.push(name);
        }
    }
    files
}

/// Returns `true` if the service runs, or is about to run, its last requested spec. A status without a state means
/// that an update was paused and the service has been written since.
fn is_update_applied(status: &ServiceUpdateStatus) -> bool {
    match status.state {
        Some(UpdateState::UPDATING | UpdateState::COMPLETED) => true,
        None
        | Some(
            UpdateState::EMPTY
            | UpdateState::PAUSED
            | UpdateState::ROLLBACK_STARTED
            | UpdateState::ROLLBACK_PAUSED
            | UpdateState::ROLLBACK_COMPLETED,
        ) => false,
    }
}

/// Copies values from the existing spec that would otherwise replace tasks needlessly: the force-update counter, the
/// pinned image if `is_current` accepts its digest, and lists that are equivalent but written differently.
fn carry_over(spec: &mut ServiceSpec, current: &ServiceSpec, is_current: impl Fn(&str) -> bool) {
    let Some(current_task) = &current.task_template else { return };
    let label = |spec: &ServiceSpec| spec.labels.as_ref().and_then(|labels| labels.get(IMAGE_LABEL).cloned());
    let name = label(spec).filter(|name| label(current).as_ref() == Some(name));
    let task = spec.task_template.get_or_insert_default();
    task.force_update = current_task.force_update;

    let container = task.container_spec.get_or_insert_default();
    let Some(current) = &current_task.container_spec else { return };
    let image = current.image.as_ref().filter(|image| is_current(split_digest(image).1.unwrap_or_default()));
    if image.zip(name).is_some_and(|(image, name)| matches_name(image, &name)) {
        container.image = image.cloned();
    }
    diff::keep_equivalent_lists(container, current);
}

/// Returns `true` if a pinned image matches an image name. They can differ after a service was rolled back and then
/// scaled: its label has the requested name, but it runs the previous image.
pub(super) fn matches_name(image: &str, name: &str) -> bool {
    let (image, digest) = split_digest(image);
    let (name, asked) = split_digest(name);
    image.parse::<Reference>() == name.parse::<Reference>() && (asked.is_none() || asked == digest)
}

fn split_digest(image: &str) -> (&str, Option<&str>) {
    image.split_once('@').map_or((image, None), |(name, digest)| (name, Some(digest)))
}

/// Fills in the IDs of a service's secrets and configs, where `id` knows them.
pub(super) fn fill_ids(spec: &mut ServiceSpec, id: impl Fn(ObjectKind, &str) -> Option<String>) {
    let container = spec.task_template.as_mut().and_then(|task| task.container_spec.as_mut());
    let Some(container) = container else { return };
    for secret in container.secrets.iter_mut().flatten() {
        if let Some(found) = secret.secret_name.as_deref().and_then(|name| id(ObjectKind::Secret, name)) {
            secret.secret_id = Some(found);
        }
    }
    for config in container.configs.iter_mut().flatten() {
        if let Some(found) = config.config_name.as_deref().and_then(|name| id(ObjectKind::Config, name)) {
            config.config_id = Some(found);
        }
    }
}

/// Replaces the network IDs in an existing spec with names, so that it can be compared with a Compose file.
fn with_network_names(mut spec: ServiceSpec, existing: &Existing) -> ServiceSpec {
    for attachment in spec.task_template.iter_mut().flat_map(|task| task.networks.iter_mut().flatten()) {
        let mut networks = existing.networks.values();
        if let Some(network) = networks.find(|network| network.id.is_some() && network.id == attachment.target) {
            attachment.target.clone_from(&network.name);
        }
    }
    spec
}

#[cfg(test)]
mod tests;
