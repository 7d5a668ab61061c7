//! Decrypts the password files of the services that use basic authentication.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use shoal_cluster::intent::model::object::{DataSpec, Objects};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::https::options::BASIC_AUTH_LABEL;
use shoal_cluster::intent::model::service::https::passwords::{self, PasswordError};
use shoal_cluster::{ObjectId, Views};
use shoal_proxy::Table;

use super::Sources;

type Users = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Passwords {
    /// The files that have been decrypted, by the id of their secret.
    files: BTreeMap<ObjectId, Opened>,
    /// The secrets in the last views. All `files` belong to them.
    secrets: Objects<DataSpec>,
}

struct Opened {
    /// The id of the encrypted parts, which changes whenever the contents change.
    parts: Option<ObjectId>,
    users: Result<Users, PasswordError>,
}

impl Passwords {
    /// Fills in the users of each service. Returns a warning for each service that therefore admits nobody.
    pub(super) fn add_to(&mut self, table: &mut Table, views: &Views, sources: &Sources) -> Vec<String> {
        if table.pass_on_to.is_some() {
            self.files.clear();
            return Vec::new();
        }
        if self.secrets != views.secrets {
            let ids: BTreeSet<ObjectId> = views.secrets.values().map(|secret| secret.id).collect();
            self.files.retain(|id, _| ids.contains(id));
        }
        self.secrets.clone_from(&views.secrets);

        let mut warnings = Vec::new();
        for (name, options) in &mut table.options {
            let Some(users) = &mut options.users else { continue };
            let Some(service) = views.services.named(name) else { continue };
            match self.users(&service.spec, views, sources) {
                Ok(found) => *users = found,
                Err(error) => warnings.push(format!(
                    "service {name} responds with status 503, because the secret in its label {BASIC_AUTH_LABEL} \
                     cannot be used: {error}"
                )),
            }
        }
        warnings
    }

    fn users(&mut self, spec: &ServiceSpec, views: &Views, sources: &Sources) -> anyhow::Result<Users> {
        let id = spec.password_secret(&views.secrets).context("it does not exist")?.id;
        let parts = views.encrypted.current(&id).map(|content| content.parts);

        // The key of new contents arrives a moment after them. The previous users stay valid until then.
        if self.files.get(&id).is_none_or(|opened| opened.parts != parts)
            && let Some(plain) = views.encrypted.open(&id, &sources.own, &*sources.vault)
        {
            self.files.insert(id, Opened { parts, users: passwords::parse(&plain.0) });
        }
        Ok(self.files.get(&id).context("this node has not received it yet")?.users.clone()?)
    }
}
