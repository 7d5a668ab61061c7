//! Pushes new entries and reports to other members, and handles their pushes.
//!
//! A few members get a change in full, and neighbours get a digest. A node that learns from a digest that it lacks a
//! change requests it. See `docs/internals/replication.md#eager-push` and `docs/internals/replication.md#lazy-push`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::digest::{DIGESTS_MAX, Digest, NodePrefix, Request, Subject};
use super::message::{Delta, Message, Push};
use super::{Gossip, Replica, SKEW_WARNING_INTERVAL, eager_push};
use crate::crdt::Actor;
use crate::id::NodeId;
use crate::intent::range::Range;
use crate::intent::{Entry, Learned};
use crate::io::Event;
use crate::limits::SKEW_MAX_MS;
use crate::mutation::{self, Mutation};
use crate::record::Record;
use crate::reports::{Followed, ReportRange};

impl Gossip {
    /// Persists a write of this node and queues it for pushing.
    pub(crate) fn publish(&mut self, replica: &mut Replica<'_>, entry: Entry) {
        if !mutation::on(Mutation::AcknowledgeBeforeDurable) {
            replica.outbox.persist_entry(&entry);
        }

        let dot = entry.version.dot;
        self.write_acks.wrote(replica.now.mono, dot.counter);
        self.lazy.add(Subject::writes(&dot.actor), Vec::new());
        if self.is_ordered {
            self.last_ordered = dot.counter;
        } else {
            self.eager.entry(hops(replica), None, entry);
        }
    }

    /// Sets whether the next writes must not reach a member before the earlier writes of this node.
    ///
    /// Eager pushes can be lost or reordered, so such writes are only announced. Members then request them as ranges.
    pub(crate) fn set_ordered(&mut self, is_ordered: bool) {
        self.is_ordered = is_ordered;
    }

    /// Pushes the changes that were written or received in this turn, and retries requests that have timed out.
    pub(crate) fn push(&mut self, replica: &mut Replica<'_>) {
        let hops = hops(replica);
        while let Some(range) = replica.reports.range(&replica.own, self.pushed, replica.config.batch_bytes) {
            self.pushed = range.upto;
            self.lazy.add(Subject::report(&replica.own), Vec::new());
            self.eager.report(hops, None, range);
        }

        if !self.eager.is_empty() {
            for (to, push) in self.eager.flush(replica.membership.others_up()) {
                for entry in &push.entries {
                    self.lazy.has(&Subject::writes(&entry.version.dot.actor), to);
                }
                for range in &push.reports {
                    self.lazy.has(&Subject::report(&range.node), to);
                }
                replica.outbox.send(to, &Message::Push(push));
            }
        }

        self.push_digests(replica);
        self.request_again(replica);
    }

    /// Requests the missing part of a member's report. If nothing is missing, the response confirms the report.
    pub(crate) fn ask_confirmation(&self, replica: &mut Replica<'_>, member: NodeId) {
        let request = replica.state().request(&Subject::report(&member));
        send_requests(replica, member, &[request]);
    }

    pub(super) fn receive_push(&mut self, replica: &mut Replica<'_>, from: NodeId, push: Push) {
        let hops = push.hops.saturating_sub(1).min(hops(replica));
        let actors: BTreeSet<Actor> = push.entries.iter().map(|entry| entry.version.dot.actor).collect();

        for entry in push.entries {
            // Most pushed entries are already known. Skip them before cloning.
            if replica.intent.vector().knows(&entry.version.dot) {
                continue;
            }
            match replica.intent.learn(entry.clone()) {
                Learned::New => {
                    self.check_clock_skew(replica, &entry);
                    self.pass_on(replica, hops, from, entry);
                }
                Learned::Known => {}
                Learned::Refused(reason) => replica.outbox.dropped(from, reason),
            }
        }
        self.confirm_stored(replica, from, &actors);

        let mut requests = Vec::new();
        for range in push.reports {
            match self.follow(replica, from, &range) {
                Followed::New if hops > 0 => self.eager.report(hops, Some(from), range),
                Followed::New | Followed::Known | Followed::Refused(_) => {}
                Followed::Gap => {
                    let of = NodePrefix::of(&range.node);
                    if let Some(request) = self.consider(replica, from, Digest::Report { of, head: range.upto }) {
                        requests.push(request);
                    }
                }
            }
        }
        send_requests(replica, from, &requests);
    }

    /// Requests the changes that a member has announced and this node lacks.
    pub(super) fn receive_digests(&mut self, replica: &mut Replica<'_>, from: NodeId, digests: Vec<Digest>) {
        if !replica.membership.is_up(&from) {
            return;
        }

        let digests = digests.into_iter().take(DIGESTS_MAX);
        let requests: Vec<Request> = digests.filter_map(|digest| self.consider(replica, from, digest)).collect();
        send_requests(replica, from, &requests);
    }

    pub(super) fn receive_requests(&mut self, replica: &mut Replica<'_>, from: NodeId, requests: &[Request]) {
        let own = Subject::report(&replica.own);
        let delta = replica.state().delta(requests, replica.config.batch_bytes);
        let has_own = delta.iter().flat_map(|delta| &delta.reports).any(|range| range.node == replica.own);
        if let Some(delta) = delta {
            replica.outbox.send(from, &Message::Delta(delta));
        }

        if !has_own
            && requests.iter().any(|request| request.subject() == own)
            && let Some(digest) = replica.state().digest(&own)
        {
            replica.outbox.send(from, &Message::IHave(alloc::vec![digest]));
        }
    }

    pub(super) fn receive_delta(&mut self, replica: &mut Replica<'_>, from: NodeId, delta: Delta) {
        let actors: BTreeSet<Actor> = delta.intent.iter().map(|range| range.actor).collect();
        let subjects = actors.iter().map(Subject::writes);
        let subjects: Vec<Subject> =
            subjects.chain(delta.reports.iter().map(|range| Subject::report(&range.node))).collect();

        let learned = self.learn_ranges(replica, from, delta.intent, &delta.reports);
        self.learned_from_delta |= learned;
        self.confirm_stored(replica, from, &actors);

        for subject in subjects {
            let cluster = replica.state();
            let next = self.requests.answered(replica.now.mono, from, subject, learned, |digest| cluster.lacks(digest));
            if let Some(next) = next {
                let request = cluster.request(&subject);
                send_requests(replica, next, &[request]);
            }
        }
    }

    /// Applies ranges of writes and reports, and persists the new writes. Returns `true` if anything was new.
    pub(super) fn learn_ranges(
        &mut self,
        replica: &mut Replica<'_>,
        from: NodeId,
        intent: Vec<Range>,
        reports: &[ReportRange],
    ) -> bool {
        let mut changed = self.learn_writes(replica, from, intent);
        for range in reports {
            changed |= self.follow(replica, from, range) == Followed::New;
        }
        changed
    }

    fn learn_writes(&mut self, replica: &mut Replica<'_>, from: NodeId, ranges: Vec<Range>) -> bool {
        let mut vector = Vec::new();
        let mut changed = false;
        let mut collected = false;

        // A worker can vouch for the completeness of a range only if the range contains its own writes, or if the
        // only manager has lost its state.
        let vouches = replica.is_manager(&from);
        let mut unvouched = false;

        for range in ranges {
            let actor = range.actor;
            let upto = range.upto;
            let range = if vouches {
                range
            } else if actor.node == from || self.relies_on_workers(replica) {
                Range { collected: 0, ..range }
            } else {
                range.unvouched()
            };

            let learned = replica.intent.learn_range(range);
            unvouched |= !vouches && replica.intent.vector().counter(&actor) < upto;

            if !learned.new.is_empty() || learned.upto.is_some() {
                changed = true;
                self.lazy.add(Subject::writes(&actor), alloc::vec![from, actor.node]);
            }
            for entry in learned.new {
                self.check_clock_skew(replica, &entry);
                replica.outbox.persist_entry(&entry);
            }
            if let Some(upto) = learned.upto {
                vector.push((actor, upto));
            }
            collected |= learned.collected;
            if let Some(reason) = learned.refused {
                replica.outbox.dropped(from, reason);
            }
        }

        if !vector.is_empty() {
            replica.outbox.persist(&Record::Vector(vector));
        }
        if collected {
            replica.outbox.persist(&Record::Collected(replica.intent.collected().iter().collect()));
        }

        if unvouched {
            let others = replica.membership.others_up().iter().filter(|member| replica.is_manager(member));
            let managers: Vec<NodeId> = others.copied().collect();
            self.rounds.sync_with_one_of(&managers);
        }
        changed
    }

    /// Warns if the clock of an entry's author is far ahead of this node's clock. The warning is rate limited.
    fn check_clock_skew(&mut self, replica: &mut Replica<'_>, entry: &Entry) {
        let ahead_ms = entry.version.stamp.ahead_ms(replica.now.wall_ms);
        if ahead_ms > SKEW_MAX_MS && replica.now.mono >= self.warn_after {
            self.warn_after = replica.now.mono + SKEW_WARNING_INTERVAL;
            replica.outbox.notify(Event::ClockAhead { node: entry.version.dot.actor.node, ahead_ms });
        }
    }

    /// Persists a received entry and queues it for forwarding.
    fn pass_on(&mut self, replica: &mut Replica<'_>, hops: u8, from: NodeId, entry: Entry) {
        if !mutation::on(Mutation::StoredNowhere) {
            replica.outbox.persist_entry(&entry);
        }

        let actor = entry.version.dot.actor;
        self.lazy.add(Subject::writes(&actor), alloc::vec![from, actor.node]);
        if hops > 0 {
            self.eager.entry(hops, Some(from), entry);
        }
    }

    fn follow(&mut self, replica: &mut Replica<'_>, from: NodeId, range: &ReportRange) -> Followed {
        let followed = replica.reports.follow(range);
        if range.node == from && range.complete {
            replica.reports.confirm(&from, range.upto);
        }

        match followed {
            Followed::New => {
                doubt_if_outdated(replica, range);
                self.lazy.add(Subject::report(&range.node), alloc::vec![from, range.node]);
            }
            Followed::Refused(reason) => replica.outbox.dropped(from, reason),
            Followed::Known | Followed::Gap => {}
        }
        followed
    }

    /// Compares a member's digest with this node's state. Returns the request to send to that member, if any.
    fn consider(&mut self, replica: &mut Replica<'_>, from: NodeId, digest: Digest) -> Option<Request> {
        let subject = digest.subject();
        if let Digest::Report { of, head } = digest
            && of == NodePrefix::of(&from)
        {
            replica.reports.confirm(&from, head);
        }

        let cluster = replica.state();
        if cluster.lacks(&digest) {
            return self.requests.offered(replica.now.mono, from, digest).then(|| cluster.request(&subject));
        }

        if self.lazy.is_pending(&subject) && cluster.digest(&subject).is_some_and(|own| digest.covers(&own)) {
            self.lazy.has(&subject, from);
        }
        None
    }

    /// Sends each neighbour the digests of the changes that it may lack, if the next lazy push is due.
    fn push_digests(&mut self, replica: &mut Replica<'_>) {
        let others = replica.membership.others_up();
        let pending = self.lazy.take(replica.now.mono, others.len());
        if pending.is_empty() {
            return;
        }

        for to in self.lazy.neighbours(replica.own, replica.membership.plan_changes(), others) {
            let lacking = pending.iter().filter(|(_, have)| !have.contains(to));
            let digests: Vec<Digest> = lacking.filter_map(|(subject, _)| replica.state().digest(subject)).collect();
            for digests in digests.chunks(DIGESTS_MAX) {
                replica.outbox.send(*to, &Message::IHave(digests.to_vec()));
            }
        }
    }

    /// Retries the requests that have timed out, preferably with other members.
    fn request_again(&mut self, replica: &mut Replica<'_>) {
        if self.requests.deadline().is_none_or(|due| due > replica.now.mono) {
            return;
        }

        let cluster = replica.state();
        let lacks = |digest: &Digest| cluster.lacks(digest);
        let again = self.requests.overdue(replica.now.mono, lacks, |member| cluster.membership.is_up(member));

        let mut requests: BTreeMap<NodeId, Vec<Request>> = BTreeMap::new();
        for (member, subject) in again {
            requests.entry(member).or_default().push(cluster.request(&subject));
        }
        for (member, requests) in requests {
            send_requests(replica, member, &requests);
        }
    }
}

/// Returns the hop limit for eager pushes in this cluster.
pub(super) fn hops(replica: &Replica<'_>) -> u8 {
    eager_push::hops(replica.membership.members().len())
}

/// Marks a report as unconfirmed if its node has restarted since. This node may have seen that restart before its own
/// restart, in which case no membership event has marked the report.
fn doubt_if_outdated(replica: &mut Replica<'_>, range: &ReportRange) {
    let epoch = replica.membership.members().get(&range.node).map_or(0, |member| member.meta.epoch);
    if range.upto.epoch < epoch
        && replica.reports.is_confirmed(&range.node)
        && !mutation::on(Mutation::StaleReportBelieved)
    {
        replica.reports.mark_unconfirmed(range.node, epoch, false);
    }
}

fn send_requests(replica: &mut Replica<'_>, to: NodeId, requests: &[Request]) {
    for requests in requests.chunks(DIGESTS_MAX) {
        replica.outbox.send(to, &Message::IWant(requests.to_vec()));
    }
}
