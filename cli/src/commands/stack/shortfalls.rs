//! Stops a planned deployment that would succeed without doing all that its files ask for.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use bollard::models::ServiceSpec;
use shoal_client::Client;
use shoal_compose::{Dependencies, Stack};
use shoal_images::Reference;

use super::existing::Existing;
use super::step::{Change, Step};
use crate::commands::objects::ObjectKind;

/// Fails if a tag could not be resolved. Its services would keep their images, although the tag may have moved.
pub(super) fn check_images(images: &BTreeMap<String, Result<String, String>>) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for (image, resolved) in images {
        let has_digest = image.parse::<Reference>().is_ok_and(|reference| reference.digest().is_some());
        if let Err(why) = resolved
            && !has_digest
        {
            errors.push(format!("cannot check whether the image {image} has changed: {why}"));
        }
    }

    ensure!(
        errors.is_empty(),
        "{}\nTo deploy with the images that the services run now, pass --resolve-image changed",
        errors.join("\n")
    );
    Ok(())
}

/// Fails if a name without a value in `environment` would take a value from a service, as when `.env` is missing.
pub(super) fn check_variables(services: &[ServiceSpec], existing: &Existing) -> anyhow::Result<()> {
    let mut lost = Vec::new();
    for spec in services {
        let service = spec.name.as_deref().unwrap_or_default();
        let Some(current) = existing.service(service).and_then(|service| service.spec.as_ref()) else { continue };
        for (name, value) in environment(current).iter().filter_map(|entry| entry.split_once('=')) {
            if !value.is_empty() && environment(spec).iter().any(|entry| entry == name) {
                lost.push(format!("{name} of {service}"));
            }
        }
    }

    ensure!(
        lost.is_empty(),
        "these variables have a value now, but are not set for this deployment: {}. Set them, or write `NAME=` to \
         deploy an empty value",
        lost.join(", ")
    );
    Ok(())
}

fn environment(spec: &ServiceSpec) -> &[String] {
    let container = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref());
    container.and_then(|container| container.env.as_deref()).unwrap_or_default()
}

/// Fails if an image that must not be pulled is missing, and this deployment does not build it.
pub(super) async fn check_unpulled(stack: &Stack, client: &Client) -> anyhow::Result<()> {
    for image in stack.unpulled.iter().filter(|image| !stack.builds.contains_key(*image)) {
        match client.image(image).await {
            Ok(_) => {}
            Err(error) if error.is_status(404) => {
                bail!(
                    "this node lacks the image {image}, and `pull_policy` forbids pulling it: pass --build, or load it"
                )
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Fails if a service must wait for the outcome of another step, which `--detach` cannot do.
pub(super) fn check_detached(dependencies: &Dependencies, steps: &[Step]) -> anyhow::Result<()> {
    let changes = |name: &str| {
        let mut services = steps.iter().filter(|step| step.kind == ObjectKind::Service);
        services.any(|step| step.name == name && !matches!(step.change, Change::Unchanged { .. }))
    };

    for (name, list) in dependencies.iter().filter(|(name, _)| changes(name)) {
        if let Some(guard) = list.iter().find(|dependency| dependency.is_guard() && changes(&dependency.service)) {
            bail!(
                "{name} must wait for {} ({}), but --detach deploys all services at once: deploy without --detach",
                guard.service,
                guard.condition.word()
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use shoal_compose::{Condition, Dependency};

    use super::*;

    #[test]
    fn only_a_tag_must_be_resolved() {
        let check = |image: &str| check_images(&[(image.to_owned(), Err("timeout".to_owned()))].into());
        assert!(check("web:1").unwrap_err().to_string().contains("--resolve-image changed"));
        check(&format!("web@sha256:{}", "0".repeat(64))).unwrap();
    }

    #[test]
    fn unset_name_does_not_take_the_value_of_a_service() {
        let spec = |entry: &str| -> ServiceSpec {
            let spec = serde_json::json!({"Name": "db", "TaskTemplate": {"ContainerSpec": {"Env": [entry]}}});
            serde_json::from_value(spec).unwrap()
        };
        let check = |before: &str, after: &str| {
            let service = bollard::models::Service { spec: Some(spec(before)), ..Default::default() };
            check_variables(&[spec(after)], &Existing::new(Vec::new(), Vec::new(), Vec::new(), vec![service]))
        };

        let error = check("PASSWORD=hidden", "PASSWORD").unwrap_err().to_string();
        assert!(error.contains("PASSWORD of db") && !error.contains("hidden"), "{error}");
        check("PASSWORD=hidden", "PASSWORD=").unwrap();
        check("PASSWORD", "PASSWORD").unwrap();
    }

    #[test]
    fn detach_fails_only_if_a_guard_would_be_skipped() {
        let check = |condition: Condition, changed: [bool; 2]| {
            let steps = [("db", changed[0]), ("web", changed[1])].map(|(name, is_changed)| {
                let id = name.to_owned();
                let change = if is_changed { Change::Restart { id } } else { Change::Unchanged { id } };
                Step { kind: ObjectKind::Service, name: name.to_owned(), change, note: String::new() }
            });
            let dependency = Dependency { service: "db".to_owned(), condition, required: true };
            check_detached(&[("web".to_owned(), vec![dependency])].into(), &steps)
        };

        assert!(check(Condition::Completed, [true, true]).is_err());
        check(Condition::Started, [true, true]).unwrap();
        check(Condition::Healthy, [false, true]).unwrap();
        check(Condition::Healthy, [true, false]).unwrap();
    }
}
