//! From a stack as read and the objects that are there to the steps between them: pure, so that what is printed before
//! anything is done is what is done.

use std::collections::{BTreeSet, HashMap};

use anyhow::{bail, ensure};
use bollard::models::{Secret, ServiceSpec, ServiceUpdateStatus, ServiceUpdateStatusStateEnum as UpdateState};
use shoal_images::Reference;

use super::present::{Owned, Present, stack_of};
use super::same;
use super::step::{Change, Step};
use crate::commands::data::decoded;
use crate::commands::objects::ObjectKind;
use crate::compose::{IMAGE_LABEL, Network, SecretOrConfig, Stack};

/// What the operator chooses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Choices {
    /// What the stack has and no longer declares is removed.
    pub(super) prune: bool,
}

/// Returns the steps that bring about what a stack declares, in the order in which they can be taken.
///
/// # Errors
/// Something that it needs is not there, or something that it declares is there and not its own, or cannot be changed.
pub(super) fn deploy(stack: &Stack, name: &str, present: &Present, choices: Choices) -> anyhow::Result<Vec<Step>> {
    let networks = stack.networks.iter().map(|declared| network(declared, name, present));
    let blobs = [(ObjectKind::Secret, &stack.secrets), (ObjectKind::Config, &stack.configs)].into_iter();
    let blobs = blobs.flat_map(|(kind, blobs)| blobs.iter().map(move |blob| data(kind, blob, name, present)));
    let services = stack.services.iter().map(|spec| service(spec.clone(), name, present).map(Some));
    let (mut steps, mut refused) = (Vec::new(), shared_ports(stack, name, present));
    for step in networks.chain(blobs).chain(services) {
        match step {
            Ok(step) => steps.extend(step),
            Err(why) => refused.push(why.to_string()),
        }
    }
    ensure!(refused.is_empty(), "{}", refused.join("\n"));
    let declared = declared(stack);
    let spare = present.of_stack(name).into_iter().filter(|owned| !declared.contains(&key(owned.kind, owned.name)));
    steps.extend(spare.map(|owned| match choices.prune {
        true => removed(&owned),
        false => step(owned.kind, owned.name, Change::NotPruned, "not in the files, --prune removes it"),
    }));
    Ok(steps)
}

/// Names the published ports that two of a stack's services want, or one of them and a service of no such stack.
fn shared_ports(stack: &Stack, name: &str, present: &Present) -> Vec<String> {
    let ports = |spec: &ServiceSpec| -> BTreeSet<String> {
        let ports = spec.endpoint_spec.iter().flat_map(|endpoint| endpoint.ports.iter().flatten());
        ports
            .filter_map(|port| {
                Some(format!("{}/{}", port.published_port.filter(|number| *number > 0)?, port.protocol?))
            })
            .collect()
    };
    let others = present.specs().filter(|spec| stack_of(spec.labels.as_ref()) != Some(name));
    let mut holders: HashMap<String, &ServiceSpec> =
        others.flat_map(|spec| ports(spec).into_iter().map(move |port| (port, spec))).collect();
    let mut refused = Vec::new();
    for (port, spec) in stack.services.iter().flat_map(|spec| ports(spec).into_iter().map(move |port| (port, spec))) {
        if let Some(holder) = holders.insert(port.clone(), spec).filter(|holder| holder.name != spec.name) {
            let [service, holder] = [spec, holder].map(|spec| spec.name.clone().unwrap_or_default());
            refused.push(format!(
                "the service {service} wants port {port}, which is that of the service {holder}: publish another"
            ));
        }
    }
    refused
}

/// Returns all that a stack names, what is external included.
fn declared(stack: &Stack) -> BTreeSet<(ObjectKind, String)> {
    let networks = stack.networks.iter().map(|network| (ObjectKind::Network, &network.name));
    let secrets = stack.secrets.iter().map(|blob| (ObjectKind::Secret, &blob.name));
    let configs = stack.configs.iter().map(|blob| (ObjectKind::Config, &blob.name));
    let services = stack.services.iter().filter_map(|spec| Some((ObjectKind::Service, spec.name.as_ref()?)));
    networks.chain(secrets).chain(configs).chain(services).map(|(kind, name)| key(kind, name)).collect()
}

/// Names of services are told apart without regard to case.
fn key(kind: ObjectKind, name: &str) -> (ObjectKind, String) {
    (kind, if kind == ObjectKind::Service { name.to_ascii_lowercase() } else { name.to_owned() })
}

/// Returns the steps that remove a stack.
pub(super) fn removal(present: &Present, name: &str) -> Vec<Step> {
    present.of_stack(name).iter().map(removed).collect()
}

fn removed(owned: &Owned<'_>) -> Step {
    step(owned.kind, owned.name, Change::Remove { id: owned.id.to_owned() }, "")
}

fn left(kind: ObjectKind, name: &str, id: &str, note: &str) -> Step {
    step(kind, name, Change::Unchanged { id: id.to_owned() }, note)
}

fn step(kind: ObjectKind, name: &str, change: Change, note: &str) -> Step {
    Step { kind, name: name.to_owned(), change, note: note.to_owned() }
}

/// Refuses to touch what belongs to another stack, or to none.
fn refuse_foreign(
    kind: ObjectKind,
    name: &str,
    stack: &str,
    labels: Option<&HashMap<String, String>>,
) -> anyhow::Result<()> {
    let whose = match stack_of(labels) {
        Some(owner) if owner == stack => return Ok(()),
        Some(owner) => format!("belongs to the stack {owner}"),
        None => "belongs to no stack".to_owned(),
    };
    let word = kind.word();
    match kind {
        ObjectKind::Service => bail!(
            "the {word} {name} is there already and {whose}: remove it with `shoal {word} rm {name}`, or name the stack \
             otherwise"
        ),
        ObjectKind::Network | ObjectKind::Secret | ObjectKind::Config => bail!(
            "the {word} {name} is there already and {whose}: use it with `external: true`, or give the stack's own \
             another `name:`"
        ),
    }
}

fn network(declared: &Network, stack: &str, present: &Present) -> anyhow::Result<Option<Step>> {
    let name = declared.name.as_str();
    let Some(found) = present.networks.get(name) else {
        ensure!(
            !declared.external,
            "the network {name} is external, but it is not there: make it with `shoal network create {name}`"
        );
        return Ok(Some(step(ObjectKind::Network, name, Change::CreateNetwork(declared.clone()), "")));
    };
    if declared.external {
        return Ok(None);
    }
    refuse_foreign(ObjectKind::Network, name, stack, found.labels.as_ref())?;
    let differ = [
        ("attachable", found.attachable.unwrap_or_default() != declared.attachable),
        ("internal", found.internal.unwrap_or_default() != declared.internal),
        ("labels", found.labels.as_ref() != Some(&declared.labels)),
    ];
    let differ: Vec<&str> = differ.iter().filter(|(_, differs)| *differs).map(|(what, _)| *what).collect();
    let note = match differ.is_empty() {
        true => String::new(),
        false => format!("differs in {}, but networks cannot be changed: remove it first", differ.join(", ")),
    };
    Ok(Some(left(ObjectKind::Network, name, found.id.as_deref().unwrap_or(name), &note)))
}

fn data(kind: ObjectKind, blob: &SecretOrConfig, stack: &str, present: &Present) -> anyhow::Result<Option<Step>> {
    let (word, name) = (kind.word(), blob.name.as_str());
    let found = present.data(kind).get(name);
    let Some(bytes) = &blob.data else {
        ensure!(
            found.is_some(),
            "the {word} {name} is external, but it is not there: make it with `shoal {word} create {name} FILE`"
        );
        return Ok(None);
    };
    let Some(Secret { id, version, spec, .. }) = found else {
        return Ok(Some(step(kind, name, Change::CreateData(blob.clone()), "")));
    };
    let labels = spec.as_ref().and_then(|spec| spec.labels.as_ref());
    refuse_foreign(kind, name, stack, labels)?;
    // Nobody is shown a secret's bytes.
    let shown = spec.as_ref().filter(|_| kind == ObjectKind::Config).and_then(decoded);
    ensure!(shown.as_ref().is_none_or(|shown| shown == bytes), "{}", other_bytes(kind, name));
    let id = id.clone().unwrap_or_else(|| name.to_owned());
    let version = version.as_ref().and_then(|version| version.index).unwrap_or_default();
    let same_labels = labels == Some(&blob.labels);
    let (change, note) = match (same_labels, shown) {
        (true, Some(_)) => (Change::Unchanged { id }, ""),
        (true, None) => {
            (Change::CompareData { id, version, blob: blob.clone() }, "the node compares its bytes on deployment")
        }
        (false, _) => (Change::LabelData { id, version, blob: blob.clone() }, "labels"),
    };
    Ok(Some(step(kind, name, change, note)))
}

/// Returns why a secret or config is not changed, and what to do.
pub(super) fn other_bytes(kind: ObjectKind, name: &str) -> String {
    let word = kind.word();
    format!(
        "the {word} {name} is there already with other bytes, and bytes are never changed: give the new ones another \
         name in the file, such as `name: {name}-2`, and services move to them"
    )
}

fn service(mut spec: ServiceSpec, stack: &str, present: &Present) -> anyhow::Result<Step> {
    identify(&mut spec, |kind, name| present.data(kind).get(name)?.id.clone());
    let name = spec.name.clone().unwrap_or_default();
    let meant = spec.labels.as_ref().and_then(|labels| present.images.get(labels.get(IMAGE_LABEL)?));
    let Some(found) = present.service(&name) else {
        if let Some(Err(why)) = meant {
            bail!("the service {name} cannot be created: {why}");
        }
        return Ok(step(ObjectKind::Service, &name, Change::CreateService(Box::new(spec)), ""));
    };
    let there = found.spec.clone().unwrap_or_default();
    refuse_foreign(ObjectKind::Service, &name, stack, there.labels.as_ref())?;
    let stands = found.update_status.as_ref().is_none_or(stands);
    // What did not go through is looked for again: after a rollback the image of before runs.
    keep(&mut spec, &there, |pinned| {
        stands && meant.and_then(|meant| meant.as_ref().ok()).is_none_or(|meant| meant == pinned)
    });
    let id = found.id.clone().unwrap_or_else(|| name.clone());
    let mut differ = same::differences(&spec, &with_network_names(there, present));
    if !stands {
        differ.push("its last update did not go through".to_owned());
    }
    if differ.is_empty() {
        let note =
            if matches!(meant, Some(Err(_))) { "its tag is not followed: nobody says what it means now" } else { "" };
        return Ok(left(ObjectKind::Service, &name, &id, note));
    }
    let version = found.version.as_ref().and_then(|version| version.index).unwrap_or_default();
    let change = Change::UpdateService { id, version, spec: Box::new(spec) };
    Ok(step(ObjectKind::Service, &name, change, &differ.join(", ")))
}

/// Returns `true` if a service with this status runs, or is about to run, what was last asked for. One without a state
/// was paused, and written since.
fn stands(status: &ServiceUpdateStatus) -> bool {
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

/// Keeps of a service what its Compose file says nothing of: how often its tasks were replaced by force, and which
/// image its image's name meant, if that `holds`. And what it says in other words, which would replace its tasks.
fn keep(spec: &mut ServiceSpec, there: &ServiceSpec, holds: impl Fn(&str) -> bool) {
    let Some(there_task) = &there.task_template else { return };
    let label = |spec: &ServiceSpec| spec.labels.as_ref().and_then(|labels| labels.get(IMAGE_LABEL).cloned());
    let name = label(spec).filter(|name| label(there).as_ref() == Some(name));
    let task = spec.task_template.get_or_insert_default();
    task.force_update = there_task.force_update;
    let (container, Some(there)) = (task.container_spec.get_or_insert_default(), &there_task.container_spec) else {
        return;
    };
    let image = there.image.as_ref().filter(|image| holds(split_digest(image).1.unwrap_or_default()));
    if image.zip(name).is_some_and(|(image, name)| is_called(image, &name)) {
        container.image = image.cloned();
    }
    same::keep_words(container, there);
}

/// Returns `true` if a pinned image is one that is meant by this name. A service that was rolled back, and scaled
/// since, has the name of what was asked for, and the image of before.
fn is_called(image: &str, name: &str) -> bool {
    let (image, digest) = split_digest(image);
    let (name, asked) = split_digest(name);
    image.parse::<Reference>() == name.parse::<Reference>() && (asked.is_none() || asked == digest)
}

fn split_digest(image: &str) -> (&str, Option<&str>) {
    image.split_once('@').map_or((image, None), |(name, digest)| (name, Some(digest)))
}

/// Names the secrets and configs of a service by id too, where that is known.
pub(super) fn identify(spec: &mut ServiceSpec, id: impl Fn(ObjectKind, &str) -> Option<String>) {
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

/// Names the networks of a service as files name them: what is there has their ids.
fn with_network_names(mut spec: ServiceSpec, present: &Present) -> ServiceSpec {
    for attachment in spec.task_template.iter_mut().flat_map(|task| task.networks.iter_mut().flatten()) {
        let mut networks = present.networks.values();
        if let Some(network) = networks.find(|network| network.id.is_some() && network.id == attachment.target) {
            attachment.target.clone_from(&network.name);
        }
    }
    spec
}

#[cfg(test)]
mod tests;
