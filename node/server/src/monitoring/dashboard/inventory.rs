//! Lists the images, secrets and configs in the views, each with the services that use it.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::certificates::is_certificate;
use shoal_cluster::intent::model::certificates::zones::ZoneMethod;
use shoal_cluster::intent::model::object::{self, DataKind};
use shoal_cluster::{ObjectId, Views};
use shoal_dashboard::snapshot::{Data, Image, Inventory};
use shoal_operations::describe::names::node_name;

pub(super) fn of(views: &Views) -> Inventory {
    Inventory { images: images(views), data: data(views) }
}

fn images(views: &Views) -> Vec<Image> {
    let mut images: BTreeMap<&str, Image> = BTreeMap::new();
    for (entry, nodes) in views.images.iter() {
        let name = entry.split('@').next().unwrap_or_default();
        images.entry(name).or_default().nodes.extend(nodes.iter().map(|node| node_name(views, node)));
    }

    for service in views.services.iter() {
        let task = &service.spec.task;
        // A node lists an image under its digest if it was fetched without its tag, or if the tag has moved on.
        let unnamed = task.image.digest.as_deref().and_then(|digest| images.remove(digest));
        let image = images.entry(&task.image.reference).or_default();
        image.nodes.extend(unnamed.unwrap_or_default().nodes);
        image.services.push(service.spec.name.to_string());
    }
    images.into_iter().map(|(name, image)| Image { name: name.to_owned(), ..image }).collect()
}

fn data(views: &Views) -> Vec<Data> {
    let mut users: BTreeMap<ObjectId, Vec<String>> = BTreeMap::new();
    for service in views.services.iter() {
        let task = &service.spec.task;
        let passwords = service.spec.password_secret(&views.secrets).map(|secret| secret.id);
        for id in task.container.files.iter().map(|file| file.id).chain(passwords) {
            users.entry(id).or_default().push(service.spec.name.to_string());
        }
    }

    let mut all = Vec::new();
    for kind in [DataKind::Secret, DataKind::Config] {
        for object in views.data(kind).values() {
            let mut services = users.remove(&object.id).unwrap_or_default();
            services.dedup();
            all.push(Data {
                kind,
                name: object.name.to_string(),
                updated_ms: object.updated_ms,
                services,
                is_for_https: kind == DataKind::Secret && is_for_https(views, object),
            });
        }
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// Returns `true` if a secret is a certificate, or has the credentials with which the cluster orders certificates.
fn is_for_https(views: &Views, secret: &object::Data) -> bool {
    let mut zones = views.certificates.zones.iter();
    is_certificate(secret)
        || zones.any(|zone| matches!(&zone.method, ZoneMethod::Dns(provider) if provider.secret == secret.name))
        || views.certificates.acme().external_account.is_some_and(|account| account.secret == secret.name)
}
