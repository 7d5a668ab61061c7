//! Commands on networks, secrets, configs, shares and the settings of the shoal.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::check_read;
use crate::Cluster;
use crate::id::ObjectId;
use crate::intent::key::Key;
use crate::intent::model::object::{
    BUILT_IN, Data, DataKind, DataSpec, Network, NetworkSpec, Object, ObjectName, Objects, labels_fit,
};
use crate::intent::model::service::container::{VolumeName, VolumeOptions};
use crate::intent::model::service::file::{FileMount, RELOAD_LABEL};
use crate::intent::model::service::{Service, ServiceSpec};
use crate::intent::model::share::SHARES_FORMAT;
use crate::intent::model::verbatim::{VERBATIM_FORMAT, Verbatim};
use crate::intent::trust::role_log::ROLE_LOG_FORMAT;
use crate::io::{CommandError, NewObject, Receipt, TrustError};
use crate::limits::{
    ALL_DATA_BYTES_MAX, ENCRYPTION_BYTES_MAX, OBJECTS_MAX, SECRET_BYTES_MAX, SHARES_MAX, VERBATIM_BYTES_MAX,
};
use crate::signer::vault::Plain;
use crate::wire::extension::Extensible;

/// What error messages call a network.
const NETWORK: &str = "network";

impl Cluster {
    pub(super) fn update_settings(&mut self, named: u64, verbatim: Verbatim) -> Result<Receipt, CommandError> {
        let name = ObjectName::built_in();
        check_read("swarm", &name, named, self.intent.settings().index)?;
        check_verbatim("swarm", &name, &verbatim)?;
        self.check_format(VERBATIM_FORMAT)?;
        self.check_understood(&Key::settings())?;
        let entry = self.intent.write_settings(self.now.wall_ms, verbatim);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    pub(super) fn write_share(
        &mut self,
        name: &VolumeName,
        options: Option<&VolumeOptions>,
    ) -> Result<Receipt, CommandError> {
        self.check_format(SHARES_FORMAT)?;
        if options.is_some() && self.intent.shares().len() >= SHARES_MAX {
            return Err(CommandError::TooManyObjects { what: "share", max: SHARES_MAX });
        }
        let entry = self.intent.write_share(self.now.wall_ms, name, options);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    pub(super) fn create_network(&mut self, new: NewObject, spec: NetworkSpec) -> Result<Receipt, CommandError> {
        if new.name.as_str() == BUILT_IN {
            return Err(CommandError::ObjectTaken { what: NETWORK, name: new.name });
        }
        check_new(NETWORK, self.intent.networks(), &new)?;
        check_verbatim(NETWORK, &new.name, &spec.verbatim)?;
        let network: Network = self.object(new, spec);
        self.check_format(network.format())?;
        let entry = self.intent.write_network(self.now.wall_ms, &network);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    pub(super) fn remove_network(&mut self, id: &ObjectId) -> Result<Receipt, CommandError> {
        let name = find(NETWORK, self.intent.networks(), id)?.name.clone();
        let on = |spec: &ServiceSpec| spec.networks.iter().any(|attachment| attachment.network == name);
        self.check_unused(NETWORK, &name, on)?;
        let entry = self.intent.remove_network(self.now.wall_ms, &name);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    /// Writes the parts first, so that nodes that know the object soon have its bytes.
    pub(super) fn create_data(
        &mut self,
        kind: DataKind,
        new: NewObject,
        plain: &Plain,
    ) -> Result<Receipt, CommandError> {
        let bytes = self.check_bytes(kind, &new.name, plain)?;
        check_new(kind.word(), self.intent.data(kind), &new)?;
        if self.intent.format() >= ROLE_LOG_FORMAT {
            self.encrypt(&new.id, 0, plain);
        } else {
            let key = self.config.signer.data_key().ok_or(TrustError::NoKeys)?;
            let encrypted = self.config.signer.encrypt(&key, &new.id, &plain.0);
            let parts = self.intent.write_parts(self.now.wall_ms, new.id, &encrypted);
            parts.into_iter().for_each(|entry| self.publish(entry));
        }
        let data: Data = self.object(new, DataSpec { bytes });
        let entry = self.intent.write_data(self.now.wall_ms, kind, &data);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    pub(super) fn update_data(
        &mut self,
        kind: DataKind,
        id: &ObjectId,
        plain: &Plain,
    ) -> Result<Receipt, CommandError> {
        self.check_format(ROLE_LOG_FORMAT)?;
        let present = find(kind.word(), self.intent.data(kind), id)?.clone();
        let spec = DataSpec { bytes: self.check_bytes(kind, &present.name, plain)? };
        self.check_understood(&Key::object(kind.kind(), &present.name))?;
        let rolls = |service: &&Service| {
            let task = &service.spec.task;
            // A job would run again.
            let is_left = task.labels.contains_key(RELOAD_LABEL) || service.spec.mode.is_job();
            task.container.files.iter().any(|file| file.id == *id) && !is_left
        };
        let users: Vec<Service> = self.intent.services().filter(rolls).cloned().collect();
        users.iter().try_for_each(|service| self.check_understood(&Key::service(&service.spec.name)))?;
        let revision = self.intent.encrypted().contents().get(id).map_or(0, |content| content.revision);
        self.encrypt(id, revision.saturating_add(1), plain);
        let (version, updated_ms) = (present.version.saturating_add(1), self.now.wall_ms);
        let data = Data { version, updated_ms, author: self.own, spec, ..present };
        let entry = self.intent.write_data(self.now.wall_ms, kind, &data);
        self.publish(entry);
        for service in users {
            // What was rolled back is not to be tried again.
            let mut spec = service.effective(self.intent.verdict(&service)).1.clone();
            spec.force_update = spec.force_update.max(service.spec.task.force_update).saturating_add(1);
            let spec = ServiceSpec { task: spec, ..service.spec.clone() };
            self.write_service(self.successor(&service, spec, false))?;
        }
        Ok(Receipt::Done)
    }

    /// Returns which revisions of its secrets and configs the tasks of a spec are to get, of those that were updated.
    pub(super) fn contents_of(&self, spec: &ServiceSpec) -> BTreeMap<ObjectId, u64> {
        let revision = |file: &FileMount| Some((file.id, self.intent.encrypted().contents().get(&file.id)?.revision));
        spec.task.container.files.iter().filter_map(revision).filter(|(_, revision)| *revision > 0).collect()
    }

    /// Returns how many bytes there are, unless they are too many.
    fn check_bytes(&self, kind: DataKind, name: &ObjectName, Plain(bytes): &Plain) -> Result<u32, CommandError> {
        let (what, bytes_max) = (kind.word(), kind.bytes_max());
        if bytes.len() > bytes_max {
            return Err(CommandError::TooManyBytes { what, name: name.clone(), bytes_max });
        }
        // Earlier releases take no longer configs than secrets.
        if bytes.len() > SECRET_BYTES_MAX {
            self.check_format(4)?;
        }
        if self.intent.bytes() + bytes.len() + ENCRYPTION_BYTES_MAX > ALL_DATA_BYTES_MAX {
            return Err(CommandError::NoRoom { what, bytes_max: ALL_DATA_BYTES_MAX });
        }
        Ok(bytes.len() as u32)
    }

    pub(super) fn label_data(
        &mut self,
        kind: DataKind,
        id: &ObjectId,
        named: u64,
        labels: BTreeMap<String, String>,
    ) -> Result<Receipt, CommandError> {
        let present = find(kind.word(), self.intent.data(kind), id)?;
        check_read(kind.word(), &present.name, named, present.index)?;
        self.check_understood(&Key::object(kind.kind(), &present.name))?;
        check_labels(kind.word(), &present.name, &labels)?;
        let (version, updated_ms) = (present.version.saturating_add(1), self.now.wall_ms);
        let data = Data { version, updated_ms, author: self.own, labels, ..present.clone() };
        let entry = self.intent.write_data(self.now.wall_ms, kind, &data);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    pub(super) fn remove_data(&mut self, kind: DataKind, id: &ObjectId) -> Result<Receipt, CommandError> {
        let name = find(kind.word(), self.intent.data(kind), id)?.name.clone();
        // With it go those that were created under its name at the same time: services may use them.
        let gets =
            |spec: &ServiceSpec| spec.task.container.files.iter().any(|file| (file.kind, &file.name) == (kind, &name));
        self.check_unused(kind.word(), &name, gets)?;
        let entries = self.intent.remove_data(self.now.wall_ms, kind, &name);
        entries.into_iter().for_each(|entry| self.publish(entry));
        Ok(Receipt::Done)
    }

    /// Refuses a service that uses a network, secret or config that does not exist.
    pub(super) fn check_uses(&self, spec: &ServiceSpec) -> Result<(), CommandError> {
        let networks = self.intent.networks();
        let known = |name: &ObjectName| name.as_str() == BUILT_IN || networks.contains_key(name);
        if let Some(attachment) = spec.networks.iter().find(|attachment| !known(&attachment.network)) {
            return Err(CommandError::NoSuchObject { what: NETWORK, name: attachment.network.to_string() });
        }
        // Of two that were created under one name at the same time, one is served; services keep the other.
        let missing = |file: &&FileMount| {
            find(file.kind.word(), self.intent.data(file.kind), &file.id).is_err()
                && !self.intent.encrypted().has(&file.id)
        };
        match spec.task.container.files.iter().find(missing) {
            Some(file) => Err(CommandError::NoSuchObject { what: file.kind.word(), name: file.name.to_string() }),
            None => Ok(()),
        }
    }

    /// Returns the services that may start tasks of a spec for which `uses` is true: the present one, or one to roll
    /// back to.
    pub(super) fn users(&self, uses: impl Fn(&ServiceSpec) -> bool) -> impl Iterator<Item = &Service> {
        self.intent.services().filter(move |service| service.in_use(self.intent.verdict(service)).any(&uses))
    }

    fn check_unused(
        &self,
        what: &'static str,
        name: &ObjectName,
        uses: impl Fn(&ServiceSpec) -> bool,
    ) -> Result<(), CommandError> {
        let users: Vec<&str> = self.users(uses).map(|service| service.spec.name.as_str()).collect();
        match users.is_empty() {
            true => Ok(()),
            false => Err(CommandError::ObjectInUse { what, name: name.clone(), services: users.join(", ") }),
        }
    }

    fn object<T>(&self, new: NewObject, spec: T) -> Object<T> {
        let NewObject { id, name, labels } = new;
        let now_ms = self.now.wall_ms;
        Object {
            id,
            name,
            version: 1,
            index: 0,
            created_ms: now_ms,
            updated_ms: now_ms,
            author: self.own,
            labels,
            spec,
        }
    }
}

fn check_new<T>(what: &'static str, present: &Objects<T>, new: &NewObject) -> Result<(), CommandError> {
    if present.contains_key(&new.name) {
        return Err(CommandError::ObjectTaken { what, name: new.name.clone() });
    }
    if present.len() >= OBJECTS_MAX {
        return Err(CommandError::TooManyObjects { what, max: OBJECTS_MAX });
    }
    check_labels(what, &new.name, &new.labels)
}

fn check_labels(what: &'static str, name: &ObjectName, labels: &BTreeMap<String, String>) -> Result<(), CommandError> {
    match labels_fit(labels) {
        true => Ok(()),
        false => Err(CommandError::TooManyLabels { what, name: name.clone() }),
    }
}

fn find<'a, T>(what: &'static str, objects: &'a Objects<T>, id: &ObjectId) -> Result<&'a Object<T>, CommandError> {
    let found = objects.values().find(|object| object.id == *id);
    found.ok_or_else(|| CommandError::NoSuchObject { what, name: id.to_string() })
}

fn check_verbatim(what: &'static str, name: &ObjectName, verbatim: &Verbatim) -> Result<(), CommandError> {
    match crate::wire::encode(verbatim).len() <= VERBATIM_BYTES_MAX {
        true => Ok(()),
        false => Err(CommandError::TooManyBytes { what, name: name.clone(), bytes_max: VERBATIM_BYTES_MAX }),
    }
}
