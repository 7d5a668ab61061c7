//! Works out what the rollback of a deployment restores, without widening the access to any service.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::{Deployed, Replaced, Reversal, Undo};
use crate::intent::model::object::{DataSpec, NetworkSpec, ObjectName, Objects};
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::service::restrictions::{Attachments, Restrictions};

/// The effect of `stack rollback`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StackRollback {
    /// The changes to undo.
    pub changes: Vec<Undo>,
    pub restrictions: Vec<Restrictions>,
    /// The secrets that keep the contents which the deployment gave them, because they have the users of a route.
    pub passwords: Vec<ObjectName>,
}

impl StackRollback {
    /// Takes the [reversible](super::reversible) changes of a deployment, and the specs in force of all services.
    pub fn new<'a>(
        mut changes: Vec<Undo>,
        in_force: impl Iterator<Item = &'a ServiceSpec>,
        secrets: &Objects<DataSpec>,
        networks: &Objects<NetworkSpec>,
    ) -> Self {
        let specs: BTreeMap<_, _> = in_force.map(|spec| (spec.name.clone(), spec)).collect();

        let mut passwords = Vec::new();
        changes.retain(|undo| {
            let mut used = specs.values().filter_map(|spec| spec.password_secret(secrets));
            let secret = used.find(|secret| undo.change.restores_data(&secret.id));
            passwords.extend(secret.map(|secret| secret.name.clone()));
            secret.is_none()
        });

        // The deployment may have moved a port from one of its services to another.
        let deployed = changes.iter().filter_map(|undo| specs.get(undo.change.service()?));
        let deployed: Vec<&ServiceSpec> = deployed.copied().collect();

        let mut isolating = BTreeSet::new();
        for undo in &changes {
            if let Deployed::UpdatedService(before) = &undo.change
                && let Some(current) = undo.change.service().and_then(|name| specs.get(name))
                && Attachments::of(&before.revert(current), current, networks) != Attachments::Restore
            {
                isolating.extend(current.networks.iter().map(|attachment| &attachment.network));
            }
        }

        let stack = Stack { deployed, networks, isolating };
        let mut restrictions = Vec::new();
        for undo in &mut changes {
            let current = undo.change.service().and_then(|name| specs.get(name));
            restrictions.extend(keep_restrictions(undo, current.copied(), &stack));
        }
        Self { changes, restrictions, passwords }
    }
}

/// The surroundings of the services that are rolled back.
struct Stack<'a> {
    /// The current specs of the services that the deployment has written.
    deployed: Vec<&'a ServiceSpec>,
    networks: &'a Objects<NetworkSpec>,
    /// The internal networks on which some of these services stay.
    isolating: BTreeSet<&'a ObjectName>,
}

/// Changes a record so that undoing it keeps the restrictions of its service.
fn keep_restrictions(undo: &mut Undo, current: Option<&ServiceSpec>, stack: &Stack<'_>) -> Option<Restrictions> {
    let Stack { deployed, networks, isolating } = stack;
    match (undo.reversal(current, false), &undo.change, current) {
        // A later change of a restriction is no obstacle if the rollback keeps it.
        (Reversal::Update(_) | Reversal::ChangedSince, Deployed::UpdatedService(before), Some(current)) => {
            let earlier = before.revert(current);
            let mut spec = earlier.clone();
            let kept = spec.keep_restrictions(current, deployed, &Attachments::of(&earlier, current, networks));

            // An application must still reach a database that stays on an internal network.
            for attachment in &current.networks {
                // Without attachments, it would leave the default network.
                if isolating.contains(&attachment.network) && !spec.networks.is_empty() {
                    spec.join(attachment);
                }
            }

            if spec != earlier {
                undo.change = Deployed::UpdatedService(Replaced::new(spec, Some(current)));
            }
            kept
        }
        // A pruned service returns as it was, but a port that its successor has limited stays limited.
        (Reversal::Create(mut spec), ..) => {
            let mut unclaimed = spec.clone();
            let ports = deployed.iter().flat_map(|spec| &spec.endpoint.ports);
            unclaimed.endpoint.ports.retain(|own| ports.clone().all(|port| port.outside() != own.outside()));
            let kept = spec.keep_restrictions(&unclaimed, deployed, &Attachments::Restore)?;
            undo.change = Deployed::RemovedService(Replaced::new(spec, None));
            Some(kept)
        }
        _ => None,
    }
}
