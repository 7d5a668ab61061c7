//! Derives events from the difference between two views. This module has no side effects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::object::Objects;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::maps::changed_keys;
use shoal_cluster::membership::member::{Member, MemberState, Role};
use shoal_cluster::{NodeId, Views};
use shoal_engine::events::{Event, Kind};

use super::runs;
use crate::describe::names::image_text;
use crate::status::rollouts::update_status;

type Attributes = BTreeMap<String, String>;

/// Returns the events that lead from `before` to `after`. The order is nodes, networks, secrets, configs and services,
/// followed by this node's volumes.
pub(super) fn compare(before: &Views, after: &Views, own: NodeId) -> Vec<Event> {
    let mut events = Vec::new();
    if (&before.members, &before.nodes, &before.removed) != (&after.members, &after.nodes, &after.removed) {
        nodes(before, after, &mut events);
    }

    objects(Kind::Network, &before.networks, &after.networks, &mut events);
    objects(Kind::Secret, &before.secrets, &after.secrets, &mut events);
    objects(Kind::Config, &before.configs, &after.configs, &mut events);
    services(before, after, &mut events);
    if before.volumes != after.volumes {
        volumes(before, after, own, &mut events);
    }
    events
}

fn named(name: &impl Display) -> Attributes {
    Attributes::from([("name".to_owned(), name.to_string())])
}

fn nodes(before: &Views, after: &Views, events: &mut Vec<Event>) {
    // A removed node stays a member for some time, so this compares the nodes that `docker node ls` shows.
    let mut gone: BTreeMap<NodeId, &Member> = before.listed().map(|member| (member.id, member)).collect();
    for member in after.listed() {
        let mut attributes = named(&member.meta.name);
        let action = match gone.remove(&member.id) {
            None => "create",
            Some(old) => {
                let mut differs = labels(before, &member.id).ne(labels(after, &member.id));
                for (what, was, is) in [
                    ("state", state(old), state(member)),
                    ("availability", availability(before, &member.id), availability(after, &member.id)),
                    // Swarm changes the desired role first, and the role in a later event.
                    ("desiredrole", role(old), role(member)),
                    ("role", role(old), role(member)),
                ] {
                    differs |= changed(&mut attributes, what, was, is);
                }
                if !differs {
                    continue;
                }
                "update"
            }
        };

        events.push(Event::new(Kind::Node, action, member.id.to_string(), attributes));
    }

    for (id, member) in gone {
        events.push(Event::new(Kind::Node, "remove", id.to_string(), named(&member.meta.name)));
    }
}

fn labels<'a>(views: &'a Views, node: &NodeId) -> impl Iterator<Item = (&'a String, &'a String)> {
    views.nodes.get(node).into_iter().flat_map(|intent| &intent.spec.labels)
}

fn role(member: &Member) -> &'static str {
    match member.meta.role {
        Role::Manager => "manager",
        Role::Worker => "worker",
    }
}

/// Records a changed value in Docker's `.old` and `.new` attributes. Returns `true` if the value changed.
fn changed(attributes: &mut Attributes, what: &str, old: &str, new: &str) -> bool {
    if old != new {
        attributes.insert(format!("{what}.old"), old.to_owned());
        attributes.insert(format!("{what}.new"), new.to_owned());
    }
    old != new
}

fn state(member: &Member) -> &'static str {
    match member.state {
        // Suspicion produces no event, because it is refuted or confirmed within seconds.
        MemberState::Alive | MemberState::Suspect => "ready",
        MemberState::Down => "down",
        MemberState::Left => "disconnected",
    }
}

fn availability(views: &Views, node: &NodeId) -> &'static str {
    match views.nodes.get(node).map(|intent| intent.spec.availability) {
        None | Some(Availability::Active) => "active",
        Some(Availability::Pause) => "pause",
        Some(Availability::Drain) => "drain",
    }
}

fn objects<T: PartialEq>(kind: Kind, before: &Objects<T>, after: &Objects<T>, events: &mut Vec<Event>) {
    if Arc::ptr_eq(before, after) {
        return;
    }

    let changed: Vec<_> = changed_keys(before, after).collect();
    let by_id = |objects: &Objects<T>| -> BTreeMap<String, (u64, Attributes)> {
        let objects = changed.iter().filter_map(|name| objects.get(*name));
        objects.map(|object| (object.id.to_string(), (object.index, named(&object.name)))).collect()
    };
    let mut old = by_id(before);
    let new = by_id(after);

    // Removals come first, because a new object may have the name of a removed object.
    for (id, (_, attributes)) in old.iter().filter(|(id, _)| !new.contains_key(*id)) {
        events.push(Event::new(kind, "remove", id.clone(), attributes.clone()));
    }
    for (id, (version, attributes)) in new {
        let action = match old.remove(&id) {
            None => "create",
            Some((earlier, _)) if earlier != version => "update",
            Some(_) => continue,
        };
        events.push(Event::new(kind, action, id, attributes));
    }
}

fn services(before: &Views, after: &Views, events: &mut Vec<Event>) {
    let mut changed = after.services.changed(&before.services);
    changed.extend(changed_keys(&before.rollouts, &after.rollouts));
    let [old, new] = [before, after].map(|views| {
        let services = changed.iter().filter_map(|id| views.service(id));
        services.map(|service| (service.id, service)).collect::<BTreeMap<_, _>>()
    });

    for (id, service) in old.iter().filter(|(id, _)| !new.contains_key(id)) {
        events.push(Event::new(Kind::Service, "remove", id.to_string(), named(&service.spec.name)));
    }
    for (id, service) in &new {
        let mut attributes = named(&service.spec.name);
        let action = match old.get(id) {
            None => "create",
            Some(old) => {
                events.extend(runs::compare(old, service));
                let rolls = before.rollouts.get(id) != after.rollouts.get(id);
                let moved =
                    rolls && update_state(&mut attributes, rollout_state(before, old), rollout_state(after, service));
                if old.index == service.index && !moved {
                    continue;
                }
                differences(&mut attributes, &old.spec, &service.spec);
                "update"
            }
        };

        events.push(Event::new(Kind::Service, action, id.to_string(), attributes));
    }
}

/// Records the changes that Swarm reports for a service update: the image and the replica count.
fn differences(attributes: &mut Attributes, old: &ServiceSpec, new: &ServiceSpec) {
    changed(attributes, "image", &image_text(&old.task.image), &image_text(&new.task.image));
    if !new.mode.is_global() {
        changed(attributes, "replicas", &old.replicas.to_string(), &new.replicas.to_string());
    }
}

fn rollout_state(views: &Views, service: &Service) -> Option<String> {
    Some(update_status(views, service)?.state?.to_string())
}

/// Records a change of a service's update state. Returns `true` if the state changed.
fn update_state(attributes: &mut Attributes, old: Option<String>, new: Option<String>) -> bool {
    let Some(new) = new.filter(|new| old.as_ref() != Some(new)) else { return false };
    if let Some(old) = old {
        attributes.insert("updatestate.old".to_owned(), old);
    }
    attributes.insert("updatestate.new".to_owned(), new);
    true
}

/// Adds events for the named volumes on this node. Volumes of global services exist on every node and are skipped.
fn volumes(before: &Views, after: &Views, own: NodeId, events: &mut Vec<Event>) {
    let here = |views: &Views| -> BTreeSet<String> {
        views.volumes.iter().filter(|(_, node)| **node == own).map(|(name, _)| name.to_string()).collect()
    };
    let old = here(before);
    let new = here(after);

    let event = |action: &'static str, name: &String| {
        let attributes = Attributes::from([("driver".to_owned(), "local".to_owned())]);
        Event::new(Kind::Volume, action, name.clone(), attributes)
    };

    events.extend(new.difference(&old).map(|name| event("create", name)));
    events.extend(old.difference(&new).map(|name| event("destroy", name)));
}

#[cfg(test)]
mod tests {
    use shoal_cluster::ObjectId;
    use shoal_cluster::crdt::Actor;
    use shoal_cluster::id::RolloutId;
    use shoal_cluster::intent::Intent;
    use shoal_cluster::intent::model::node::{NodeIntent, NodeSpec};
    use shoal_cluster::intent::model::object::{Data, DataKind, DataSpec, ObjectName};
    use shoal_cluster::intent::model::service::container::VolumeName;
    use shoal_cluster::intent::model::update::{Rollout, Verdict};
    use shoal_cluster::signer::HashSigner;
    use shoal_cluster::view::RolloutView;
    use shoal_engine::testing::views;

    use super::*;

    fn actions(before: &Views, after: &Views) -> Vec<(String, String)> {
        let own = before.members[0].id;
        let events = compare(before, after, own);
        events.into_iter().map(|event| (event.kind.word().to_owned(), event.action.to_owned())).collect()
    }

    fn pair(kind: &str, action: &str) -> (String, String) {
        (kind.to_owned(), action.to_owned())
    }

    #[test]
    fn each_difference_produces_one_event() {
        let before = views();
        assert_eq!(actions(&before, &before), []);

        let mut after = before.clone();
        after.services[0].index += 1;
        let gone = after.services[1].clone();
        after.services.retain(|service| service.id != gone.id);
        assert_eq!(actions(&before, &after), [pair("service", "remove"), pair("service", "update")]);
        assert_eq!(actions(&after, &before)[1], pair("service", "create"));
        assert_eq!(gone.spec.name.to_string(), "web");

        let mut after = before.clone();
        after.members[1].state = MemberState::Alive;
        assert_eq!(actions(&before, &after), [], "a refuted suspicion produces no event");

        after.members[1].state = MemberState::Down;
        let events = compare(&before, &after, before.members[0].id);
        assert_eq!(events[0].attributes["state.new"], "down");
    }

    #[test]
    fn service_update_lists_changes_and_state() {
        let before = views();
        let mut after = before.clone();
        let web = &mut after.services[1];
        web.index = 8;
        web.spec.replicas = 5;
        web.spec.task.image.reference = "web:2".to_owned();
        web.rollout = Some(Rollout { id: RolloutId(1), started_ms: 1, backward: false });

        let id = web.id;
        let verdict = Verdict::Progressing;
        let view = RolloutView {
            verdict,
            has_worked: verdict.is_completed(),
            blocked: 0,
            task: None,
            ruled_ms: None,
            written_since: false,
            authority: Default::default(),
            slots: 3,
            arrived: 0,
            failed: 0,
            canary: None,
        };
        after.rollouts.insert(id, view);

        let describe = |before: &Views, after: &Views| {
            let events = compare(before, after, before.members[0].id);
            assert!(events.len() == 1 && events[0].action == "update", "{events:?}");
            let attributes = events[0].attributes.iter().map(|(key, value)| format!("{key}={value}"));
            attributes.collect::<Vec<_>>().join(" ")
        };

        let digest = before.services[1].spec.task.image.digest.clone().unwrap();
        let expected = format!(
            "image.new=web:2@{digest} image.old=web:latest@{digest} name=web replicas.new=5 replicas.old=3 \
             updatestate.new=updating"
        );
        assert_eq!(describe(&before, &after), expected);

        let mut later = after.clone();
        later.rollouts.insert(id, RolloutView { arrived: 1, ..view });
        assert_eq!(actions(&after, &later), [], "progress within a state produces no event");

        later.rollouts.insert(id, RolloutView { verdict: Verdict::Completed, ruled_ms: Some(2), ..view });
        assert_eq!(describe(&after, &later), "name=web updatestate.new=completed updatestate.old=updating");
    }

    #[test]
    fn service_is_removed_before_its_name_is_used_again() {
        let before = views();
        let mut after = before.clone();
        after.services[1].id = shoal_cluster::ServiceId([0xee; 16]);

        assert_eq!(actions(&before, &after), [pair("service", "remove"), pair("service", "create")]);
    }

    #[test]
    fn secrets_and_volumes_produce_events() {
        let none = views();
        let own = none.members[0].id;
        let mut some = none.clone();
        let mut intent = Intent::new(Actor { node: own, epoch: 1 }, HashSigner::manager());
        let name = ObjectName::new("key").unwrap();
        let spec = DataSpec { bytes: 1, is_template: false };

        let mut key = Data {
            id: ObjectId([1; 16]),
            name,
            version: 1,
            index: 0,
            created_ms: 1,
            updated_ms: 1,
            author: own,
            labels: Default::default(),
            spec,
        };

        intent.write_data(1, DataKind::Secret, &key);
        some.secrets = intent.data(DataKind::Secret).clone();
        some.volumes.insert(VolumeName::new("data").unwrap(), own);
        some.volumes.insert(VolumeName::new("elsewhere").unwrap(), none.members[1].id);
        assert_eq!(actions(&none, &some), [pair("secret", "create"), pair("volume", "create")]);
        assert_eq!(actions(&some, &none), [pair("secret", "remove"), pair("volume", "destroy")]);

        key.version = 2;
        intent.write_data(1, DataKind::Secret, &key);
        let mut later = some.clone();
        later.secrets = intent.data(DataKind::Secret).clone();
        assert_eq!(actions(&some, &later), [pair("secret", "update")]);
    }

    #[test]
    fn roles_labels_and_removals_of_nodes_produce_events() {
        let describe = |before: &Views, after: &Views| {
            let events = compare(before, after, before.members[0].id);
            assert!(events.len() == 1 && events[0].kind == Kind::Node, "{events:?}");
            let attributes = events[0].attributes.iter().map(|(key, value)| format!(" {key}={value}"));
            format!("{}{}", events[0].action, attributes.collect::<String>())
        };
        let before = views();
        let node = before.members[1].id;

        let mut demoted = before.clone();
        Arc::make_mut(&mut demoted.members[1].meta).role = Role::Worker;
        assert_eq!(
            describe(&before, &demoted),
            "update desiredrole.new=worker desiredrole.old=manager name=node-b role.new=worker role.old=manager"
        );

        let mut labelled = before.clone();
        let spec = NodeSpec { labels: [("disk".to_owned(), "ssd".to_owned())].into(), ..NodeSpec::default() };
        labelled.nodes.insert(node, NodeIntent { node, version: 1, index: 2, removed: false, spec });
        assert_eq!(describe(&before, &labelled), "update name=node-b");

        let mut removed = before.clone();
        removed.removed.insert(node, before.members[0].id);
        assert_eq!(describe(&before, &removed), "remove name=node-b");

        let mut forgotten = removed.clone();
        forgotten.members.remove(1);
        assert_eq!(actions(&removed, &forgotten), [], "a node is removed only once");
    }
}
