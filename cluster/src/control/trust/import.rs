//! Copies the root CA and the join tokens from a manager's files into intent.
//!
//! The node that creates a cluster has these files. So has every manager that joined in format 1.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::certificates::write_join_token;
use super::{keys, write_item};
use crate::control::Context;
use crate::intent::trust::credentials::{Item, Root, Token};

/// Imports the root and the join tokens, unless intent already has them.
pub(super) fn missing_credentials(ctx: &mut Context) {
    let trust = Arc::clone(ctx.intent.trust());
    if trust.root().is_some() && trust.token(true).is_some() && trust.token(false).is_some() {
        return;
    }
    let Some(initial) = ctx.config.signer.initial_credentials() else { return };

    if trust.root().is_none() {
        let key = keys::wrap(ctx, &initial.root_key);
        write_item(ctx, &Item::Root(Root { generation: 0, certificate: initial.root, key, earlier: Vec::new() }));
    }

    for (manager, secret) in [(true, initial.manager), (false, initial.worker)] {
        if trust.token(manager).is_none() {
            write_join_token(ctx, manager, 0, &secret);
        }
    }
}

/// Imports the credentials again that no manager can decrypt. This happens if the manager that imported them was
/// removed before it shared its ring. A credential that has been rotated since then is never replaced.
pub(super) fn unreadable_credentials(ctx: &mut Context) {
    let trust = Arc::clone(ctx.intent.trust());

    if let Some(root) = trust.root().filter(|root| keys::is_unreadable(ctx, &root.key))
        && let Some(initial) = ctx.config.signer.initial_credentials()
        && initial.root == root.certificate
    {
        let key = keys::wrap(ctx, &initial.root_key);
        write_item(ctx, &Item::Root(Root { key, ..root.clone() }));
    }

    for token in trust.tokens() {
        if token.secret.as_ref().is_some_and(|secret| keys::is_unreadable(ctx, secret))
            && let Some(initial) = ctx.config.signer.initial_credentials()
        {
            let secret = if token.manager { initial.manager } else { initial.worker };
            if Token::id_of(&secret.0) == token.id {
                write_join_token(ctx, token.manager, token.generation, &secret);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::{Instant, Now};
    use crate::id::NodeId;
    use crate::intent::trust::keyring::{Purpose, Wrapped};
    use crate::membership::member::{MemberState, NodeMeta, Role};
    use crate::plan::tests::member;
    use crate::signer::HashSigner;
    use crate::signer::vault::Plain;
    use crate::{Cluster, Config, Input, TaskEvent};

    fn at(seconds: u64) -> Now {
        Now { mono: Instant::default() + core::time::Duration::from_secs(seconds), wall_ms: seconds * 1_000 }
    }

    /// Replaces the root of a lone manager with one that only another node can decrypt. Returns the root's key as the
    /// manager reads it a few seconds later.
    fn key_after_losing_the_ring(certificate: &[u8]) -> Option<Vec<u8>> {
        let own = member(1, MemberState::Alive);
        let meta = NodeMeta { role: Role::Manager, ..NodeMeta::clone(&own.meta) };
        let config = Config::new([3; 32], 1, meta, Vec::new(), HashSigner::manager());
        let mut cluster = Cluster::restore(own.id, config, [1; 32], at(0), core::iter::empty()).unwrap();
        cluster.handle(at(0), Input::Task(TaskEvent::Recovered(Vec::new())));
        cluster.handle(at(5), Input::Timeout);

        let ctx = &mut cluster.ctx;
        let root = ctx.intent.trust().root().unwrap().clone();
        let ring = keys::generate_key(ctx);
        let era = ctx.intent.role_log().era();
        keys::grant_key(ctx, &ring.id(), NodeId([9; 32]), Purpose::Ring(era), &ring);
        let key = Wrapped::new(&ring, &Plain(b"lost".to_vec()), &*ctx.config.signer);
        write_item(ctx, &Item::Root(Root { certificate: certificate.to_vec(), key, ..root }));

        cluster.handle(at(10), Input::Timeout);
        let root = cluster.ctx.intent.trust().root().unwrap();
        keys::unwrap(&cluster.ctx, &root.key).map(|key| key.0.clone())
    }

    #[test]
    fn unreadable_first_root_is_imported_again() {
        assert_eq!(key_after_losing_the_ring(b"first root"), Some(b"its key".to_vec()));
    }

    #[test]
    fn rotated_root_is_never_replaced() {
        assert_eq!(key_after_losing_the_ring(b"second root"), None);
    }
}
