//! Converts volume names with templates, such as `data-{{.Task.Slot}}`, between Docker's format and shoal's.
//!
//! A template is replaced with its stand-in name before the mounts are converted, and restored after they are
//! converted back. The conversion of mounts therefore sees only plain names.

use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{Mount, MountType, ServiceSpec as DockerSpec};
use shoal_cluster::intent::model::service::container::{ContainerOptions, VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::volume_template::{Part, VolumeTemplate};
use shoal_cluster::name::Name;
use shoal_engine::executor::template::{self, Piece, TemplateField};

use super::mode;
use crate::http::error::abbreviate;
use crate::http::spec_error::AcceptError;

/// The templates of a spec, by their stand-in names.
pub(super) type Templates = BTreeMap<VolumeName, VolumeTemplate>;

/// Replaces the templates in a spec's volume names with their stand-in names, and returns the templates.
pub(super) fn take(spec: &mut DockerSpec) -> Result<Templates, AcceptError> {
    let container = spec.task_template.as_mut().and_then(|task| task.container_spec.as_mut());
    let mounts = container.and_then(|container| container.mounts.as_mut()).into_iter().flatten();
    let sources = mounts.filter(|mount| mount.typ == Some(MountType::VOLUME)).filter_map(|mount| mount.source.as_mut());
    let (templated, plain): (Vec<&mut String>, Vec<&mut String>) = sources.partition(|source| source.contains("{{"));
    let plain: BTreeSet<&str> = plain.iter().map(|source| source.as_str()).collect();

    let mut templates = Templates::new();
    for source in templated {
        let (mode, _) = mode::accept(spec.mode.as_ref())?;
        let service = Name::new(spec.name.as_deref().unwrap_or_default())?;
        let label = |name: &str| spec.labels.as_ref()?.get(name).cloned();
        let template = parse(source, &service, label, mode.is_global()).map_err(|reason| invalid(source, &reason))?;
        template.check(mode)?;

        let name = template.stand_in().map_err(|error| invalid(source, &error.to_string()))?;
        if plain.contains(name.as_str()) || templates.get(&name).is_some_and(|other| *other != template) {
            return Err(invalid(source, "another mount names the same volume differently: use one spelling for both"));
        }
        *source = name.to_string();
        templates.insert(name, template);
    }

    Ok(templates)
}

/// Restores the templates in mounts that were converted to Docker's format.
pub(super) fn restore(mounts: &mut [Mount], templates: &Templates) {
    for mount in mounts.iter_mut().filter(|mount| mount.typ == Some(MountType::VOLUME)) {
        let name = mount.source.as_deref().and_then(|source| VolumeName::new(source).ok());
        if let Some(template) = name.and_then(|name| templates.get(&name)) {
            mount.source = Some(template.written.clone());
        }
    }
}

/// Rejects a template that gives the name of a share, because the slot would get a local volume with that name.
pub(super) fn check_shares(
    container: &ContainerOptions,
    shares: &BTreeMap<VolumeName, VolumeOptions>,
) -> Result<(), AcceptError> {
    let local = container.volume_templates.iter().filter(|(name, _)| !container.volume_options.contains_key(*name));
    for (_, template) in local.filter(|(_, template)| template.varies()) {
        if let Some(share) = shares.keys().find(|share| template.matches(share)) {
            let reason = format!(
                "{share} is a share, and a template cannot select shares: give the mount its own driver options, \
                 which may contain templates too"
            );
            return Err(invalid(&template.written, &reason));
        }
    }
    Ok(())
}

/// Parses a template, and expands the service's name and labels.
fn parse(
    text: &str,
    service: &Name,
    label: impl Fn(&str) -> Option<String>,
    is_global: bool,
) -> Result<VolumeTemplate, String> {
    let mut parts: Vec<Part> = Vec::new();
    for piece in template::parse(text).map_err(|error| error.to_string())? {
        let part = match piece {
            Piece::Text(text) => Part::Text(text.to_owned()),
            Piece::Field(TemplateField::ServiceName) => Part::Text(service.to_string()),
            Piece::Field(TemplateField::ServiceLabel(name)) => Part::Text(
                label(name).ok_or_else(|| format!("the service has no label {:?}: add it", abbreviate(name)))?,
            ),
            // As in Swarm, the slot of a global service is the node id.
            Piece::Field(TemplateField::TaskSlot) if is_global => Part::NodeId,
            Piece::Field(TemplateField::TaskSlot) => Part::Slot,
            Piece::Field(TemplateField::NodeId) => Part::NodeId,
            Piece::Field(TemplateField::NodeHostname) => Part::NodeHostname,
            Piece::Field(TemplateField::TaskId | TemplateField::TaskName) => {
                return Err("every restart would get a new, empty volume: use {{.Task.Slot}} to keep the data, or \
                            omit the source for a volume that is removed with its task"
                    .to_owned());
            }
            Piece::Field(TemplateField::ServiceId) => {
                return Err("a recreated service would get new, empty volumes: use {{.Service.Name}}".to_owned());
            }
            Piece::Field(TemplateField::NodeArchitecture | TemplateField::NodeOs) => {
                return Err("a volume name cannot depend on the platform: use {{.Task.Slot}}".to_owned());
            }
        };

        match (parts.last_mut(), part) {
            (Some(Part::Text(before)), Part::Text(text)) => before.push_str(&text),
            (_, part) => parts.push(part),
        }
    }

    Ok(VolumeTemplate { written: text.to_owned(), parts })
}

fn invalid(source: &str, reason: &str) -> AcceptError {
    AcceptError::Invalid { field: "Mounts.Source", reason: format!("{}: {reason}", abbreviate(source)) }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use shoal_cluster::intent::model::service::ServiceSpec;
    use shoal_cluster::wire::extension::Extensible;

    use super::super::{KnownObjects, accept, accept_outline, show};
    use super::*;

    fn docker(source: &str, mode: &Value) -> DockerSpec {
        let mounts = json!([{ "Type": "volume", "Source": source, "Target": "/data" }]);
        let task = json!({ "ContainerSpec": { "Image": "db:1", "Mounts": mounts } });
        let spec = json!({ "Name": "db", "Labels": { "a.b": "shop" }, "Mode": mode, "TaskTemplate": task });
        serde_json::from_value(spec).unwrap()
    }

    fn replicated(source: &str) -> DockerSpec {
        docker(source, &json!({ "Replicated": { "Replicas": 2 } }))
    }

    fn volumes(spec: &ServiceSpec) -> Vec<String> {
        spec.volumes().into_iter().map(String::from).collect()
    }

    #[test]
    fn templates_expand_and_read_back_as_written() {
        for (source, expected) in [
            ("data-{{.Task.Slot}}", &["data-1", "data-2"][..]),
            ("{{ .Service.Name }}.{{ .Task.Slot }}", &["db.1", "db.2"]),
            ("{{index .Service.Labels \"a.b\"}}_{{.Service.Name}}", &["shop_db"]),
        ] {
            let spec = accept(&KnownObjects::default(), replicated(source)).unwrap();
            assert_eq!(volumes(&spec), expected);
            assert_eq!(volumes(&accept_outline(&replicated(source)).unwrap()), expected);
            assert_eq!(spec.format(), 6);

            let shown = show(&spec);
            assert_eq!(json!(shown)["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"], source);
            assert_eq!(accept(&KnownObjects::default(), shown).unwrap().task, spec.task);
        }
    }

    #[test]
    fn global_service_names_volumes_by_node() {
        for source in ["logs-{{.Task.Slot}}", "logs-{{.Node.ID}}", "logs-{{.Node.Hostname}}"] {
            let spec = accept(&KnownObjects::default(), docker(source, &json!({ "Global": {} }))).unwrap();
            assert!(spec.mounts_volume(&VolumeName::new("logs-n1").unwrap()) && spec.volumes().is_empty(), "{source}");
        }
    }

    #[test]
    fn errors_suggest_an_alternative() {
        for (source, hint) in [
            ("data-{{.Task.ID}}", "use {{.Task.Slot}}"),
            ("{{.Task.Name}}", "use {{.Task.Slot}}"),
            ("data-{{.Node.Hostname}}", "use {{.Task.Slot}}"),
            ("data-{{.Service.ID}}", "use {{.Service.Name}}"),
            ("data-{{.Service.Labels.none}}", "no label \"none\""),
            ("data-{{.Task.Nope}}", "supported fields"),
            ("data/{{.Task.Slot}}", "letters, digits"),
        ] {
            let error = accept(&KnownObjects::default(), replicated(source)).unwrap_err().to_string();
            assert!(error.contains(hint), "{source}: {error}");
        }
    }

    #[test]
    fn template_cannot_select_a_share() {
        let spec = accept_outline(&replicated("data-{{.Task.Slot}}")).unwrap();
        let shares = |name| [(VolumeName::new(name).unwrap(), VolumeOptions::default())].into();
        assert!(check_shares(&spec.task.container, &shares("data-7")).is_err());
        assert!(check_shares(&spec.task.container, &shares("data")).is_ok());
    }
}
