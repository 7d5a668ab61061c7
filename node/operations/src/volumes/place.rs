//! Checks whether a volume can be assigned to a node without copying its data.

use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, Views};
use shoal_engine::volumes::users;

use super::anonymous;
use super::inventories::{Inventories, is_up};
use crate::describe::names::node_name;

/// Explains why placing a volume on the node `to` could replace its data with an empty or older copy.
pub fn refusal(views: &Views, name: &VolumeName, to: NodeId, inventories: &Inventories) -> Option<String> {
    let inventory = |id: &NodeId| inventories.get(id).and_then(|answer| answer.as_ref().ok());
    let data_on = |id: &NodeId| inventory(id).and_then(|inventory| inventory.data_of(name));
    let copy_on = |id: &NodeId| inventory(id).and_then(|inventory| inventory.volumes.get(name));
    let has_containers = |id: &NodeId| copy_on(id).is_some_and(|copy| copy.containers > 0);
    let is_empty = |id: &NodeId| inventory(id).is_some() && data_on(id).is_none() && !has_containers(id);

    let target = node_name(views, &to);
    let advice = match views.volumes.get(name) {
        Some(holder) if *holder == to && (copy_on(&to).is_some() || !views.created_volumes.contains(name)) => {
            return None;
        }
        Some(holder)
            if is_up(views, holder)
                && views.created_volumes.contains(name)
                && inventory(holder).is_some()
                && copy_on(holder).is_none() =>
        {
            let holder = node_name(views, holder);
            format!("The data is missing on {holder}: mount its disk, or restore a backup with `shoal volume import`")
        }
        Some(holder) if is_up(views, holder) => {
            if is_empty(holder) && is_empty(&to) && users::live_tasks(views, name).is_empty() {
                return None;
            }
            let holder = node_name(views, holder);
            format!("The data is on {holder}: run `shoal volume move {name} {target}` to move it")
        }
        Some(holder) => {
            if data_on(&to).is_some_and(|copy| !copy.is_local && copy.state.is_data_of(holder, views)) {
                return None;
            }
            let holder = node_name(views, holder);
            format!(
                "The data is on {holder}, which is not up: start it, or restore a backup with `shoal volume import`"
            )
        }
        None if anonymous::is_left_behind(views, name, to) => {
            "Its slot runs on another node, with that node's copy".to_owned()
        }
        None if data_on(&to).is_some() => return None,
        None => {
            let other = node_name(views, inventories.keys().find(|id| data_on(id).is_some())?);
            format!("The data is on {other}: run `shoal volume place {name} {other}`, and then `shoal volume move`")
        }
    };

    let problem = match inventories.get(&to) {
        Some(Ok(_)) if copy_on(&to).is_some_and(|copy| copy.is_local) => "has a different, local volume".to_owned(),
        Some(Ok(_)) if data_on(&to).is_some() => "has an older copy".to_owned(),
        Some(Ok(_)) => "has no data for it, so tasks would start with an empty volume".to_owned(),
        Some(Err(why)) => format!("cannot be checked for the data ({why})"),
        None => "is no longer a member".to_owned(),
    };
    Some(format!(
        "cannot place volume {name} on {target}: that node {problem}. {advice}. To place the volume anyway, use --force"
    ))
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing::cluster::{node, views};
    use shoal_engine::volumes::copies::CopyState;
    use shoal_engine::volumes::inventory::{Inventory, StoredCopy};

    use super::*;
    use crate::volumes::inventories::InventoryError;

    fn data() -> VolumeName {
        VolumeName::new("data").unwrap()
    }

    fn has(state: CopyState) -> Result<Inventory, InventoryError> {
        let copy = StoredCopy { has_contents: true, state, ..StoredCopy::default() };
        Ok(Inventory { volumes: [(data(), copy)].into(), ..Inventory::default() })
    }

    #[test]
    fn only_the_current_data_can_be_placed() {
        let empty = || Ok(Inventory::default());
        let silent = || Err(InventoryError::Timeout);
        let current = |number| has(CopyState::Current(node(number).to_string()));

        // Each case has the volume's node, the answers of the nodes 1 and 2, and the error of placing it on node 1.
        // Node 3 is down.
        let cases = [
            (Some(2), empty(), current(2), Some("shoal volume move data node-a")),
            (Some(2), empty(), silent(), Some("has no data")),
            (Some(2), has(CopyState::Outdated), current(2), Some("has an older copy")),
            (Some(2), silent(), empty(), Some("cannot be checked")),
            (Some(3), empty(), empty(), Some("node-c, which is not up")),
            (Some(3), has(CopyState::Outdated), empty(), Some("has an older copy")),
            (Some(3), has(CopyState::Unknown), empty(), Some("has an older copy")),
            (None, empty(), has(CopyState::Unknown), Some("shoal volume place data node-b")),
            (Some(3), current(3), empty(), None),
            (Some(2), empty(), empty(), None),
            (Some(1), current(1), has(CopyState::Outdated), None),
            (None, empty(), silent(), None),
        ];

        for (index, (holder, first, second, expected)) in cases.into_iter().enumerate() {
            let mut views = views();
            views.volumes.extend(holder.map(|holder| (data(), node(holder))));
            let refusal = refusal(&views, &data(), node(1), &[(node(1), first), (node(2), second)].into());
            match expected {
                Some(part) => assert!(refusal.as_ref().is_some_and(|why| why.contains(part)), "{index}: {refusal:?}"),
                None => assert_eq!(refusal, None, "{index}"),
            }
        }
    }
}
