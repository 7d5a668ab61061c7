//! Turns `container_name` and the aliases in `links` into network aliases.

use bollard::models::{NetworkAttachmentConfig, ServiceSpec};

use super::dependencies::is_job;
use super::tree::{self, ComposeError, Located, invalid};

/// Makes a service resolve as its `container_name` on all its networks.
pub(super) fn add_container_name(spec: &mut ServiceSpec, name: &str) {
    // Nothing connects to a job, and a changed spec would run a job again that was deployed without the alias.
    if name.is_empty() || is_job(spec) {
        return;
    }
    for attachment in attachments_mut(spec) {
        add(attachment, name);
    }
}

/// Gives the target of each link its alias, on the networks that both services use. `specs` has one service for each
/// item of `entries`.
pub(super) fn add_links(entries: &[(&str, Located<'_>)], specs: &mut [ServiceSpec]) -> Result<(), ComposeError> {
    debug_assert_eq!(entries.len(), specs.len());
    let mut errors = Vec::new();
    for (source, (_, service)) in entries.iter().enumerate() {
        let Some(links) = service.get("links") else { continue };
        for link in links.items_or_one()? {
            errors.extend(add_link(&link, source, entries, specs).err());
        }
    }
    tree::combine(errors)
}

fn add_link(
    link: &Located<'_>,
    source: usize,
    entries: &[(&str, Located<'_>)],
    specs: &mut [ServiceSpec],
) -> Result<(), ComposeError> {
    let text = link.text()?;
    let Some((name, alias)) = text.split_once(':').filter(|(name, alias)| name != alias) else { return Ok(()) };
    let Some(target) = entries.iter().position(|(other, _)| *other == name) else {
        return Err(invalid(link, format!("the service {name:?} is not declared, or its profile is not selected")));
    };

    // Unlike a link, an alias is visible on the whole network, where it would share its traffic with a namesake.
    let networks: Vec<_> = attachments(&specs[source]).map(|attachment| attachment.target.clone()).collect();
    for (index, spec) in specs.iter().enumerate().filter(|(index, _)| *index != target) {
        if attachments(spec).any(|attachment| networks.contains(&attachment.target) && has(attachment, alias)) {
            let other = entries[index].0;
            return Err(invalid(link, format!("{alias:?} is also a name of the service {other}: use another alias")));
        }
    }

    for attachment in attachments_mut(&mut specs[target]).filter(|attachment| networks.contains(&attachment.target)) {
        add(attachment, alias);
    }
    Ok(())
}

fn add(attachment: &mut NetworkAttachmentConfig, alias: &str) {
    // Only the host network has no list of aliases, because it has no service discovery.
    if !has(attachment, alias)
        && let Some(aliases) = &mut attachment.aliases
    {
        aliases.push(alias.to_owned());
    }
}

fn has(attachment: &NetworkAttachmentConfig, alias: &str) -> bool {
    attachment.aliases.iter().flatten().any(|known| known.eq_ignore_ascii_case(alias))
}

fn attachments(spec: &ServiceSpec) -> impl Iterator<Item = &NetworkAttachmentConfig> {
    spec.task_template.iter().flat_map(|task| task.networks.iter().flatten())
}

fn attachments_mut(spec: &mut ServiceSpec) -> impl Iterator<Item = &mut NetworkAttachmentConfig> {
    spec.task_template.iter_mut().flat_map(|task| task.networks.iter_mut().flatten())
}
