//! The contract of `docs/reference/networking.md` as pure functions, which judge what a client and the servers
//! reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::traffic::cases::{Case, Client, Event, Family, Target, Traffic};
use crate::traffic::flows::{FIRST, Flow, Route};
use crate::traffic::protocol::{Answer, Attempt, End, FIXED_PORT, Identity, Kind, Time};

/// New connections wait until a service has had no task for 5 s. They must not be refused before this time.
const WAIT_MIN: Duration = Duration::from_millis(4_500);
/// How long a waiting connection may take to notice a new task. A client repeats its SYN after 1 s and 3 s.
const RETRY: Duration = Duration::from_millis(2_500);
/// A task accepts connections for this long after it was removed from DNS.
const STOP_DELAY: Duration = Duration::from_millis(1_500);
/// How long a node may take to learn that a new task runs, and on which address families it listens.
const TASK_DETECTION: Duration = Duration::from_secs(2);
/// How many datagrams a flow may lose when it moves to another task. Each direction may also have a new path MTU.
const LOST_PER_MOVE: usize = 3;
/// The number of consecutive good attempts that show a flow to be steady. A large UDP flow has this many sizes.
const STREAK: usize = 3;
/// How long an attempt must remain unanswered to count towards a steady flow that reaches no task.
const SILENCE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The client reaches a task.
    Task,
    /// The name has no address in the client's family, because the server would refuse it.
    NoAddress,
    /// The name does not resolve, and its addresses are unreachable.
    Isolated,
}

pub(crate) fn reach(case: Case) -> Reach {
    if !case.target.is_name() {
        Reach::Task
    } else if matches!(case.client, Client::Outside | Client::OtherNetwork) {
        Reach::Isolated
    } else if case.listen.includes(case.family) {
        Reach::Task
    } else {
        Reach::NoAddress
    }
}

/// Returns `true` if the task sees the client's own address, and `false` if it sees an address of a node.
pub(crate) fn sees_client(case: Case) -> bool {
    match case.client {
        Client::Outside => case.listen.includes(case.family),
        Client::SameNode | Client::OtherNode => case.target.is_name(),
        Client::Host | Client::OtherNetwork => false,
    }
}

/// The life of a server, according to the server itself. The test does not rely on the cluster's view of it.
#[derive(Clone, Debug)]
pub(crate) struct Task {
    pub(crate) identity: Identity,
    pub(crate) started: Time,
    /// When the server received SIGTERM.
    pub(crate) stopping: Option<Time>,
    pub(crate) exited: Option<Time>,
}

impl Task {
    pub(crate) fn is_running(&self) -> bool {
        self.stopping.is_none() && self.exited.is_none()
    }

    fn was_killed(&self) -> bool {
        self.stopping.is_none() && self.exited.is_some()
    }
}

/// The phases of a round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeline {
    /// All flows had become steady. Earlier failures do not count.
    pub(crate) steady: Time,
    pub(crate) event: Time,
    /// The event was over, and all flows had become steady again.
    pub(crate) recovered: Time,
}

/// A difference between the contract and what happened.
#[derive(Debug)]
pub(crate) struct Violation {
    pub(crate) expected: &'static str,
    pub(crate) attempt: Attempt,
}

impl Violation {
    /// Returns `true` if the attempt may still end well.
    pub(crate) fn is_pending(&self) -> bool {
        self.attempt.end.is_none()
    }
}

/// Everything that is known about one flow.
pub(crate) struct Evidence<'a> {
    pub(crate) flow: Flow,
    /// The attempts by number, which is the order in which they started.
    pub(crate) attempts: &'a BTreeMap<usize, Attempt>,
    /// All tasks that the service has had.
    pub(crate) tasks: Vec<&'a Task>,
    pub(crate) client_addresses: &'a BTreeSet<IpAddr>,
    pub(crate) node_addresses: &'a BTreeSet<IpAddr>,
}

impl Evidence<'_> {
    /// Returns the tasks that the flow may reach.
    fn eligible(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter().copied().filter(|task| match self.flow.route {
            Route::Forbidden(_) => false,
            Route::Slot(slot) => task.identity.slot == slot,
            _ => self.flow.case.target != Target::HostPort || self.flow.entry() == Some(task.identity.node),
        })
    }

    fn task(&self, answer: &Answer) -> Option<&Task> {
        self.eligible().find(|task| task.identity.task == answer.task)
    }

    fn task_of(&self, attempt: &Attempt) -> Option<&Task> {
        self.task(&attempt.answer.as_ref()?.1)
    }

    /// Returns `true` if the flow enters through the node that loses power. Nothing can help such a client.
    pub(crate) fn loses_entry(&self) -> bool {
        self.flow.case.event == Event::PowerLoss && self.flow.entry() == Some(FIRST)
    }

    /// Checks that the attempts since a time show the flow in the state that the running tasks call for.
    pub(crate) fn check_steady(&self, since: Time, now: Time) -> Result<(), &'static str> {
        let is_served = !self.flow.is_lookup() && self.eligible().any(Task::is_running);
        let is_good = |attempt: &Attempt| {
            // A connection that was relayed at first stays relayed, and the client has no reason to replace it.
            let stays_relayed = self.flow.case.traffic == Traffic::LongTcp && self.is_relayed_to_new_task(attempt);
            attempt.answer.as_ref().is_some_and(|(_, answer)| self.check_answer(answer, stays_relayed).is_ok())
                && self.task_of(attempt).is_some_and(Task::is_running)
        };

        if self.hanging().is_some() {
            return Err("the connections to a task that is gone end promptly");
        }
        if is_served && self.flow.case.traffic == Traffic::LongTcp {
            let open = self.attempts.values().filter(|attempt| attempt.end.is_none());
            let is_connected = open.filter(|attempt| is_good(attempt)).count() == STREAK;
            return if is_connected { Ok(()) } else { Err(self.steady_state(is_served)) };
        }

        let mut streak = 0;
        for attempt in self.attempts.values().rev().take_while(|attempt| attempt.started >= since) {
            let is_silent = attempt.end.is_some() || attempt.started + SILENCE < now;
            let fits = if is_served { is_good(attempt) } else { is_silent && self.check_unserved(attempt).is_ok() };
            streak = if fits { streak + 1 } else { 0 };
            if streak == STREAK {
                return Ok(());
            }
        }
        Err(self.steady_state(is_served))
    }

    /// Returns a connection that is still open although its task has exited.
    fn hanging(&self) -> Option<&Attempt> {
        let mut open = self.attempts.values().filter(|attempt| attempt.end.is_none());
        open.find(|attempt| self.task_of(attempt).is_some_and(|task| task.exited.is_some()))
    }

    /// Returns the attempt that best shows why the flow is not steady.
    pub(crate) fn telling_attempt(&self) -> Option<&Attempt> {
        // The last attempt has had no time to succeed.
        let recent = || self.attempts.values().rev().skip(1).take(STREAK);
        let is_bad = |attempt: &&Attempt| {
            let is_relayed = self.is_relayed_to_new_task(attempt);
            attempt.answer.as_ref().is_none_or(|(_, answer)| self.check_answer(answer, is_relayed).is_err())
        };
        self.hanging().or_else(|| recent().find(is_bad)).or_else(|| self.attempts.values().next_back())
    }

    fn steady_state(&self, is_served: bool) -> &'static str {
        match (is_served, sees_client(self.flow.case)) {
            (true, true) => "the client reaches a running task, which sees the client's address",
            (true, false) => "the client reaches a running task, which sees an address of a node",
            (false, _) if self.flow.is_lookup() => "the name does not resolve",
            (false, _) => "the client reaches no task, and only the virtual address still resolves",
        }
    }

    /// Returns all violations in a round that has ended.
    pub(crate) fn violations(&self, timeline: Timeline) -> Vec<Violation> {
        let mut violations = Vec::new();
        let has_gap = self.has_gap(timeline);
        let back = self.first_answer_from_new_task(timeline);

        for attempt in self.attempts.values() {
            let is_before = attempt.end.as_ref().is_some_and(|(ended, _)| *ended < timeline.event);
            let is_warm_up = attempt.started < timeline.steady && (attempt.answer.is_none() || is_before);
            if is_warm_up || (self.loses_entry() && !is_before) {
                continue;
            }

            let is_after = attempt.started >= timeline.recovered;
            let verdict = match &attempt.answer {
                Some((_, answer)) => self.check_answered(attempt, answer, has_gap),
                None if self.flow.is_lookup() => self.check_lookup(attempt, is_before || is_after),
                None if is_after && !self.eligible().any(Task::is_running) => self.check_unserved(attempt),
                None if !is_after && self.initial(timeline).next().is_none() => Ok(()),
                None if is_before || is_after => Err("every attempt succeeds while nothing changes"),
                None if self.initial(timeline).any(Task::was_killed) => self.check_after_failure(attempt),
                None if has_gap => self.check_in_gap(attempt, back),
                None => self.check_without_gap(attempt),
            };
            violations.extend(verdict.err().map(|expected| Violation { expected, attempt: attempt.clone() }));
        }

        if self.flow.case.traffic.is_udp() && !self.loses_entry() {
            violations.extend(self.check_datagram_flow(timeline, has_gap));
        }
        violations
    }

    /// Returns `true` if an IPv6 client has reached a task through the relay, just after that task's start.
    fn is_relayed_to_new_task(&self, attempt: &Attempt) -> bool {
        let Some((time, answer)) = &attempt.answer else { return false };
        let case = self.flow.case;
        let is_relayed =
            case.family == Family::V6 && sees_client(case) && !self.client_addresses.contains(&answer.client.ip());
        let is_new = self.task(answer).is_some_and(|task| *time < task.started + TASK_DETECTION);
        is_relayed && is_new
    }

    /// Returns the tasks that the flow could reach before the event.
    fn initial(&self, timeline: Timeline) -> impl Iterator<Item = &Task> {
        self.eligible().filter(move |task| task.started < timeline.event)
    }

    /// Returns `true` if the event leaves the flow without a task, for a while or for good.
    fn has_gap(&self, timeline: Timeline) -> bool {
        let stops_first = matches!(self.flow.case.event, Event::StopFirst | Event::Rollback | Event::PortChange);
        let initial: Vec<&Task> = self.initial(timeline).collect();
        let only_task_stops = matches!(initial[..], [task] if !task.is_running());
        (stops_first && only_task_stops) || !self.eligible().any(Task::is_running)
    }

    fn first_answer_from_new_task(&self, timeline: Timeline) -> Option<Time> {
        let answers = self.attempts.values().filter_map(|attempt| attempt.answer.as_ref());
        let is_new = |answer| self.task(answer).is_some_and(|task| task.started >= timeline.event);
        answers.filter(|(_, answer)| is_new(answer)).map(|(time, _)| *time).min()
    }

    fn check_answer(&self, answer: &Answer, is_relayed: bool) -> Result<(), &'static str> {
        let task = self.task(answer).ok_or("only the tasks behind this port or name respond")?;
        let port = if self.flow.case.target.is_name() { FIXED_PORT } else { task.identity.target_port };
        require(answer.port == port, "each task is reached at the target port of its own version")?;

        if sees_client(self.flow.case) && !is_relayed {
            require(self.client_addresses.contains(&answer.client.ip()), "the task sees the client's address")
        } else {
            require(self.node_addresses.contains(&answer.client.ip()), "the task sees an address of a node")
        }
    }

    fn check_answered(&self, attempt: &Attempt, answer: &Answer, has_gap: bool) -> Result<(), &'static str> {
        self.check_answer(answer, self.is_relayed_to_new_task(attempt))?;
        if self.flow.case.traffic.is_udp() && answer.is_stopping && !has_gap && !self.was_client_late(attempt) {
            return Err("a UDP flow moves to another task before its task receives SIGTERM");
        }

        let was_killed = self.task(answer).is_some_and(Task::was_killed);
        match &attempt.end {
            Some((_, End::Completed)) => Ok(()),
            Some((_, End::Corrupt(_))) => Err("the response arrives intact"),
            Some(_) if was_killed => Ok(()),
            None if was_killed => Err("the connections to a task that is gone end promptly"),
            _ => Err("an accepted request is completed, and only the task closes its connection"),
        }
    }

    /// Returns `true` if the client took so long to use a task's address that the task may have stopped in between.
    fn was_client_late(&self, attempt: &Attempt) -> bool {
        let is_late = |task: &Task| task.stopping.is_some_and(|stopping| attempt.started + STOP_DELAY <= stopping);
        let ended = attempt.end.as_ref().map(|(ended, _)| *ended);
        let stopped_meanwhile = |task: &Task| is_late(task) && task.stopping <= ended;
        (self.flow.is_direct() || attempt.answer.is_some()) && self.eligible().any(stopped_meanwhile)
    }

    fn check_lookup(&self, attempt: &Attempt, is_calm: bool) -> Result<(), &'static str> {
        // A node needs a moment to learn on which families a new task listens.
        if reach(self.flow.case) == Reach::NoAddress && !is_calm { Ok(()) } else { self.check_unserved(attempt) }
    }

    /// Checks an attempt for which no task is available.
    fn check_unserved(&self, attempt: &Attempt) -> Result<(), &'static str> {
        require(attempt.answer.is_none(), "the client reaches no task")?;
        let end = attempt.end.as_ref().map(|(_, end)| end);
        let case = self.flow.case;
        let is_udp = case.traffic.is_udp();
        // A service without tasks keeps its AAAA record only if its last tasks did not accept IPv4.
        let loses_address = case.target.is_name() && case.family == Family::V6 && case.listen.includes(Family::V4);

        if matches!(self.flow.route, Route::Forbidden(_)) {
            Ok(())
        } else if self.flow.is_lookup() && self.flow.case.client == Client::Outside {
            require(attempt.address.is_none(), "the name does not resolve")
        } else if self.flow.is_lookup() || self.flow.is_direct() || (loses_address && !is_udp) {
            require(end == Some(&End::NotFound), "the name does not resolve")
        } else {
            require(is_udp || matches!(end, Some(End::Failed(_))), "a connection is refused if no task appears")
        }
    }

    /// Checks an unanswered attempt between the failure of a task and the recovery.
    fn check_after_failure(&self, attempt: &Attempt) -> Result<(), &'static str> {
        // A client that connects to the address of a dead machine depends on its own timeout.
        if self.flow.case.traffic.is_udp() || self.flow.is_direct() {
            return Ok(());
        }
        let has_error = matches!(attempt.end, Some((_, End::Failed(_) | End::NotFound)));
        require(has_error, "a new connection succeeds or gets an error, and does not hang")
    }

    /// Checks an unanswered attempt during a planned event that leaves the flow without a task until `back`.
    fn check_in_gap(&self, attempt: &Attempt, back: Option<Time>) -> Result<(), &'static str> {
        let is_back = |after: Duration| back.is_some_and(|back| back + after < attempt.started);
        require(!is_back(RETRY), "attempts succeed again as soon as the new task runs")?;
        if self.flow.case.traffic.is_udp() || self.flow.is_direct() {
            return Ok(());
        }

        let must_wait = self.flow.case.target != Target::HostPort && self.eligible().any(Task::is_running);
        match &attempt.end {
            Some((_, End::NotFound)) => Ok(()),
            Some((_, End::Failed(_))) if !must_wait => Ok(()),
            Some((ended, End::Failed(_))) => {
                // The service has lost its task a stop delay before that task got its signal.
                let signalled = self.eligible().filter_map(|task| task.stopping).min();
                let lost = signalled.map_or(attempt.started, |time| time.saturating_sub(STOP_DELAY));
                require(*ended >= lost.min(attempt.started) + WAIT_MIN, "connections wait 5 s for a task")?;
                let came_in_time = back.is_some_and(|back| back < attempt.started + RETRY);
                require(!came_in_time, "a waiting connection reaches the new task")
            }
            _ => Err("a connection is refused if no task appears"),
        }
    }

    /// Checks an unanswered attempt during a planned event in which the flow always has a task.
    fn check_without_gap(&self, attempt: &Attempt) -> Result<(), &'static str> {
        match (attempt.kind, &attempt.end) {
            (_, Some((_, End::NotFound | End::LookupFailed(_)))) => Err("the name resolves throughout"),
            // `check_datagram_flow` counts the lost datagrams.
            (Kind::Datagram(_), _) => Ok(()),
            _ => require(self.was_client_late(attempt), "new connections succeed throughout"),
        }
    }

    /// Returns `true` if a daemon proxies the flow, and chose its task before it knew the task that has now answered.
    fn was_proxied_before_task_of(&self, answer: &Answer) -> bool {
        let is_proxied = !self.flow.case.target.is_name() && !sees_client(self.flow.case);
        let began = self.attempts.values().find_map(|attempt| Some(attempt.answer.as_ref()?.0));
        is_proxied && began.zip(self.task(answer)).is_some_and(|(began, task)| began < task.started + TASK_DETECTION)
    }

    /// Checks that a UDP flow changes its task only for a reason, and loses datagrams only then.
    fn check_datagram_flow(&self, timeline: Timeline, has_gap: bool) -> Option<Violation> {
        let violation = |expected, attempt: &Attempt| Some(Violation { expected, attempt: attempt.clone() });
        let attempts = || self.attempts.values().filter(|attempt| attempt.started >= timeline.steady);
        let is_restart = self.flow.case.event == Event::DaemonRestart;

        let mut left = BTreeSet::new();
        let mut previous: Option<&Answer> = None;
        for attempt in attempts() {
            let Some((_, answer)) = &attempt.answer else { continue };
            // During a move, short datagrams can still reach the draining task after long ones have moved.
            if left.contains(&answer.task) || self.is_relayed_to_new_task(attempt) {
                continue;
            }
            let Some(previous) = previous.replace(answer) else { continue };
            if previous.task != answer.task {
                left.insert(&previous.task);
                let is_balanced_again = is_restart && self.was_proxied_before_task_of(answer);
                if self.task(previous).is_some_and(Task::is_running) && !is_balanced_again {
                    return violation("a UDP flow stays with its task while that task runs", attempt);
                }
            } else if previous.client.ip() != answer.client.ip() || (previous.client != answer.client && !is_restart) {
                return violation("a UDP flow keeps its source address and port", attempt);
            }
        }

        // Nobody reads the tunnel while a daemon restarts.
        let is_disturbed = has_gap || is_restart || self.initial(timeline).any(Task::was_killed);
        if is_disturbed || self.flow.is_lookup() || self.initial(timeline).next().is_none() {
            return None;
        }
        let mut lost = attempts().filter(|attempt| attempt.answer.is_none());
        violation("a UDP flow loses only single datagrams, when it moves", lost.nth(left.len() * LOST_PER_MOVE)?)
    }
}

fn require(condition: bool, expected: &'static str) -> Result<(), &'static str> {
    condition.ok_or(expected)
}
