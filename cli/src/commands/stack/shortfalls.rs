//! Stops a planned deployment that would succeed without doing all that its files ask for.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use shoal_compose::Dependencies;
use shoal_images::Reference;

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
