//! Encrypts the values of a spec on its way into intent. See `docs/internals/trust.md#values-in-specs`.

use crate::control::Context;
use crate::control::trust::keys;
use crate::intent::model::encrypted_values::FORMAT_WITH_ENCRYPTED_VALUES;
use crate::intent::model::service::ServiceSpec;
use crate::io::{CommandError, Receipt};
use crate::wire;

/// Runs a command that writes a spec, and gives it the spec with its values encrypted.
pub(super) fn write(
    ctx: &mut Context,
    spec: ServiceSpec,
    command: impl FnOnce(&mut Context, ServiceSpec) -> Result<Receipt, CommandError>,
) -> Result<Receipt, CommandError> {
    let is_ordered = is_active(ctx) && keys::needs_new_ring(ctx) && spec.has_plain_values();
    let run = |ctx: &mut Context| {
        let spec = encrypt(ctx, spec)?;
        command(ctx, spec)
    };

    // No manager may have the service without the ring, in case this node is lost.
    if is_ordered { ctx.in_order(run) } else { run(ctx) }
}

/// Returns the form in which a spec is stored, as a new service or as the next version of the service with its name.
pub(super) fn encrypt(ctx: &mut Context, plain: ServiceSpec) -> Result<ServiceSpec, CommandError> {
    if !is_active(ctx) || !plain.has_plain_values() {
        return Ok(plain);
    }
    // A ciphertext would hide an invalid value from the later checks.
    plain.check()?;

    let mut spec = plain.clone();
    let current = ctx.intent.service_named(&spec.name);
    let owner = current.map_or_else(|| wire::encode(&ctx.intent.next_dot()), |current| wire::encode(&current.id));
    if current.is_some_and(|current| !ctx.intent.reuse_ciphertexts(current, &mut spec)) {
        return Ok(spec);
    }

    if spec.has_plain_values() {
        let ring = keys::current_ring(ctx);
        ctx.intent.encrypt_values(&ring, &owner, &mut spec);
    }

    // Ciphertexts are longer than their values. A service that is too large for them must stay updatable, but only
    // with the values that all nodes have stored already.
    let Err(error) = spec.check() else { return Ok(spec) };
    let current = ctx.intent.service_named(&plain.name);
    if current.is_some_and(|current| current.versions().any(|(_, stored)| plain.reveals_no_more_than(stored))) {
        return Ok(plain);
    }
    Err(error.into())
}

fn is_active(ctx: &Context) -> bool {
    ctx.config.encrypts_values && ctx.intent.format() >= FORMAT_WITH_ENCRYPTED_VALUES
}
