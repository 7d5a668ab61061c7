//! Decrypts the password files of the services that use basic authentication.

use std::collections::BTreeMap;

use anyhow::Context;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::https::options::BASIC_AUTH_LABEL;
use shoal_cluster::intent::model::service::https::passwords::{self, PasswordError};
use shoal_cluster::{ObjectId, Views};
use shoal_proxy::Table;

use super::Sources;

type Users = BTreeMap<String, String>;

/// The files that have been decrypted, by the id of their secret.
#[derive(Default)]
pub(super) struct Passwords(BTreeMap<ObjectId, Opened>);

struct Opened {
    /// The id of the encrypted parts, which changes whenever the contents change.
    parts: Option<ObjectId>,
    users: Result<Users, PasswordError>,
}

impl Passwords {
    /// Fills in the users of each service. Returns a warning for each service that therefore admits nobody.
    pub(super) fn add_to(&mut self, table: &mut Table, views: &Views, sources: &Sources) -> Vec<String> {
        if table.pass_on_to.is_some() {
            self.0.clear();
            return Vec::new();
        }
        self.0.retain(|id, _| views.secrets.values().any(|secret| secret.id == *id));

        let mut warnings = Vec::new();
        for service in views.services.iter() {
            let name = service.spec.name.as_str();
            let Some(users) = table.options.get_mut(name).and_then(|options| options.users.as_mut()) else { continue };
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
        if self.0.get(&id).is_none_or(|opened| opened.parts != parts)
            && let Some(plain) = views.encrypted.open(&id, &sources.own, &*sources.vault)
        {
            self.0.insert(id, Opened { parts, users: passwords::parse(&plain.0) });
        }
        Ok(self.0.get(&id).context("this node has not received it yet")?.users.clone()?)
    }
}
