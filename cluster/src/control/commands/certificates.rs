//! Commands for the certificates of the HTTPS proxy.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::rows;
use crate::control::Context;
use crate::control::trust::keys;
use crate::id::ObjectId;
use crate::intent::key::{Key, Kind};
use crate::intent::model::certificates::zones::{InternalRoot, ZONES_MAX, Zone};
use crate::intent::model::certificates::{AcmeAccount, Certificate, Order, OrderWrite};
use crate::intent::model::object::DataKind;
use crate::intent::model::table::Row;
use crate::intent::trust::keyring::values;
use crate::io::{CertificateCommand, CommandError};
use crate::limits::ALL_DATA_BYTES_MAX;
use crate::plan::certificates::Unneeded;
use crate::plan::https::Https;
use crate::signer::vault::Plain;

pub(super) fn run(ctx: &mut Context, command: CertificateCommand) -> Result<(), CommandError> {
    match command {
        CertificateCommand::Configure(settings) => {
            let before = ctx.intent.certificates().acme();
            rows::edit(ctx, Some(&before), &settings)
        }
        CertificateCommand::StoreAccount { thumbprint, key, revocations, registration } => {
            let key = keys::wrap(ctx, &key);
            rows::write(ctx, &AcmeAccount { thumbprint, key, revocations, registration: Some(*registration) })
        }
        CertificateCommand::RemoveAccount { directory, thumbprint } => {
            let account = ctx.intent.certificates().account_at(&directory);
            if let Some(key) = account.filter(|account| account.thumbprint == thumbprint).map(Row::key) {
                ctx.delete(key);
            }
            Ok(())
        }
        CertificateCommand::WriteZone(zone) => write_zone(ctx, &zone),
        CertificateCommand::RemoveZone(name) => {
            ctx.delete(Key::of(Kind::CertificateZone, name));
            Ok(())
        }
        CertificateCommand::WriteTxtRecord(record) => rows::write(ctx, &*record),
        CertificateCommand::RemoveTxtRecord(record) => {
            ctx.delete(record.key());
            Ok(())
        }
        CertificateCommand::CreateRoot { certificate_pem, key, replace } => {
            create_root(ctx, certificate_pem, &key, replace)
        }
        CertificateCommand::SuggestRenewal(renewal) => rows::write(ctx, &renewal),
        CertificateCommand::WriteOrder { order, key } => write_order(ctx, *order, key.as_ref()),
        CertificateCommand::Describe(certificate) => rows::write(ctx, &*certificate),
        CertificateCommand::Store { certificate, pem } => store(ctx, &certificate, &pem),
        CertificateCommand::RemoveUnneeded => {
            remove_unneeded(ctx);
            Ok(())
        }
    }
}

fn write_zone(ctx: &mut Context, zone: &Zone) -> Result<(), CommandError> {
    let zones = &ctx.intent.certificates().zones;
    if zones.len() >= ZONES_MAX && zones.get(&zone.name).is_none() {
        return Err(CommandError::TooManyObjects { what: "zone", max: ZONES_MAX });
    }
    rows::write(ctx, zone)
}

fn create_root(ctx: &mut Context, certificate_pem: String, key: &Plain, replace: bool) -> Result<(), CommandError> {
    let generation = match ctx.intent.certificates().root() {
        Some(root) if replace => root.generation.saturating_add(1),
        Some(_) => return Ok(()),
        None => 0,
    };

    let key = keys::wrap(ctx, key);
    let revocations = ctx.intent.role_log().revoked().count() as u64;
    let root = InternalRoot { certificate_pem, key, generation, created_ms: ctx.now.wall_ms, revocations };
    rows::write(ctx, &root)
}

/// The comparison with the stored write stops a manager whose attempt another manager has taken over.
fn write_order(ctx: &mut Context, mut order: Order, key: Option<&Plain>) -> Result<(), CommandError> {
    let current = ctx.intent.certificates().order(&order.directory, &order.host).cloned();
    let id = |write: &OrderWrite| (write.sequence, write.author);
    if current.as_ref().is_some_and(|current| id(&current.write) != id(&order.write)) {
        return Err(CommandError::OutOfSequence { what: "order for", name: order.host, named: order.write.sequence });
    }

    order.key = match key {
        _ if order.open.is_none() => None,
        Some(key) => Some(keys::wrap(ctx, key)),
        None => current.and_then(|current| current.key),
    };

    let sequence = order.write.sequence.saturating_add(1);
    order.write = OrderWrite { sequence, author: ctx.own, at_ms: ctx.now.wall_ms };
    rows::write(ctx, &order)
}

/// Each certificate has contents of its own, so that concurrent renewals cannot mix one record with other contents.
fn store(ctx: &mut Context, certificate: &Certificate, pem: &Plain) -> Result<(), CommandError> {
    let replaced = issued_contents(ctx, &certificate.key());
    if replaced.is_empty() && ctx.intent.bytes() + pem.0.len() > ALL_DATA_BYTES_MAX {
        return Err(CommandError::NoRoom { what: "certificate", bytes_max: ALL_DATA_BYTES_MAX });
    }

    rows::write(ctx, certificate)?;
    keys::write_encrypted(ctx, &certificate.contents, 0, pem);
    remove_contents(ctx, &replaced);
    Ok(())
}

fn remove_unneeded(ctx: &mut Context) {
    let https = Https::of(ctx.intent.services());
    let secrets = ctx.intent.data(DataKind::Secret);
    let unneeded = Unneeded::find(ctx.intent.certificates(), &https, secrets, ctx.expiry_ms());

    for key in unneeded.0 {
        let contents = issued_contents(ctx, &key);
        ctx.delete(key);
        remove_contents(ctx, &contents);
    }
}

/// Returns the contents of all versions of a certificate's record. The contents of a secret belong to the secret.
fn issued_contents(ctx: &Context, key: &Key) -> Vec<ObjectId> {
    if key.kind() != Some(Kind::HttpsCertificate) {
        return Vec::new();
    }

    let issued = values::<Certificate>(ctx.intent.versions(key)).filter(|certificate| !certificate.is_own());
    issued.map(|certificate| certificate.contents).collect()
}

fn remove_contents(ctx: &mut Context, ids: &[ObjectId]) {
    for id in ids {
        for key in ctx.intent.keys_of_parts(id) {
            ctx.delete(key);
        }
        ctx.delete(Key::of(Kind::Content, id.to_string()));
    }
}
