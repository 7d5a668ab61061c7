//! Runs one round: deploys the services, starts the flows of all cases, performs the event and judges the result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::support::until;
use crate::traffic::cases::{Case, Client, Event, Family};
use crate::traffic::contract::{Evidence, Reach, Timeline, reach};
use crate::traffic::failures::{Failure, Failures};
use crate::traffic::flows::{FAR, Flow, Origin, Route, Service, flows};
use crate::traffic::lab::{Lab, address};
use crate::traffic::protocol::{Destination, FIXED_PORT, Order, Probe, Time, now};
use crate::traffic::{Settings, events};

/// How long flows may take to become steady, and attempts to end. The faults that this limit detects last for minutes.
const RECOVERY_MAX: Duration = Duration::from_secs(30);
/// The time between the attempts of a flow. Large rounds use a longer interval, to limit the load.
const INTERVAL_MIN: Duration = Duration::from_millis(150);
const INTERVAL_PER_FLOW: Duration = Duration::from_millis(2);
/// The port on which a node serves DNS to its host.
const HOST_DNS_PORT: u16 = 7953;

struct Round<'a> {
    lab: &'a mut Lab,
    interval: Duration,
    /// Multiplies the intervals and limits on a slow machine.
    slowdown: u32,
    /// The running flows by ID.
    flows: BTreeMap<usize, Flow>,
    next_id: usize,
    node_addresses: BTreeSet<IpAddr>,
    gateway: IpAddr,
    failures: BTreeMap<usize, Vec<Failure>>,
}

/// Runs cases that have the same event, and returns a summary.
pub(crate) fn run(lab: &mut Lab, cases: &[Case], settings: &Settings) -> Result<String> {
    let event = cases[0].event;
    let services: BTreeSet<Service> = cases.iter().map(|case| Service::of(*case)).collect();
    let services: Vec<Service> = services.into_iter().collect();
    let flows: Vec<Flow> = cases.iter().flat_map(|case| flows(*case)).collect();

    lab.rounds += 1;
    lab.recorder.records().attempts.clear();
    let mut round = Round {
        interval: INTERVAL_MIN.max(INTERVAL_PER_FLOW * flows.len() as u32) * settings.slowdown,
        slowdown: settings.slowdown,
        flows: BTreeMap::new(),
        next_id: usize::from(lab.rounds) * 100_000,
        node_addresses: lab.node_addresses()?,
        gateway: lab.gateway()?,
        failures: BTreeMap::new(),
        lab,
    };

    round.start(&flows, &services, event)?;
    let timeline = round.observe(&services, event)?;
    round.judge(timeline);
    round.lab.recorder.order_all(&Order::Abort);

    let failures = Failures { lab: round.lab, settings, timeline, flows: &round.flows, found: &round.failures };
    ensure!(round.failures.is_empty(), "{}", failures.describe(cases));

    let attempts: usize = round.lab.recorder.records().attempts.values().map(BTreeMap::len).sum();
    if !event.removes_node() {
        events::remove(round.lab, &services)?;
    }
    Ok(format!("{} cases, {} flows, {attempts} attempts", cases.len(), round.flows.len()))
}

impl Round<'_> {
    fn start(&mut self, flows: &[Flow], services: &[Service], event: Event) -> Result<()> {
        // These senders start before their service exists, as a syslog or statsd client may.
        let (early, others): (Vec<Flow>, Vec<Flow>) =
            flows.iter().partition(|flow| flow.case.traffic.is_udp() && !flow.case.target.is_name());
        for flow in early {
            self.start_flow(flow)?;
        }

        events::deploy(self.lab, services, event, self.interval > 2 * INTERVAL_MIN)?;
        self.node_addresses.extend(self.lab.node_addresses()?);
        for flow in self.forbidden_flows(flows)?.into_iter().chain(others) {
            self.start_flow(flow)?;
        }
        Ok(())
    }

    /// Returns flows from the isolated clients to the addresses that their names have for a task on the network.
    fn forbidden_flows(&mut self, flows: &[Flow]) -> Result<Vec<Flow>> {
        let mut lookups = Vec::new();
        for flow in flows {
            if reach(flow.case) == Reach::Isolated && flow.case.listen.includes(flow.case.family) {
                let lookup = self.probe(Flow { origin: Origin::Shared(FAR), ..*flow });
                lookups.push((lookup.flow, *flow));
                self.lab.recorder.order(Origin::Shared(FAR), &Order::Start(lookup))?;
            }
        }

        until("a task on the network resolves the names", || {
            let records = self.lab.recorder.records();
            let resolved = |(id, flow): &(usize, Flow)| {
                let address = records.attempts[id].values().find_map(|attempt| attempt.address);
                let address = address.with_context(|| format!("{}: {flow}", flow.case))?;
                Ok(Flow { route: Route::Forbidden(address), ..*flow })
            };
            lookups.iter().map(resolved).collect()
        })
    }

    fn start_flow(&mut self, flow: Flow) -> Result<()> {
        let probe = self.probe(flow);
        self.flows.insert(probe.flow, flow);
        self.lab.recorder.order(flow.origin, &Order::Start(probe))
    }

    /// Returns the instructions for a flow, and begins to record its attempts.
    fn probe(&mut self, flow: Flow) -> Probe {
        self.next_id += 1;
        self.lab.recorder.records().attempts.insert(self.next_id, BTreeMap::new());

        let case = flow.case;
        let service = Service::of(case).name(self.lab.rounds);
        let server = match flow.origin {
            Origin::Outside => Some(SocketAddr::new(self.gateway, 53)),
            Origin::Host(_) => Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), HOST_DNS_PORT)),
            Origin::Shared(_) | Origin::Separate(_) => None,
        };
        let name = |name| Destination::Name { name, server, is_stable: !flow.is_direct() };
        let destination = match flow.route {
            Route::Node(node) => Destination::Address(address(node, case.family)),
            Route::Localhost(_) if case.family == Family::V4 => Destination::Address(Ipv4Addr::LOCALHOST.into()),
            Route::Localhost(_) => Destination::Address(Ipv6Addr::LOCALHOST.into()),
            Route::Forbidden(address) => Destination::Address(address),
            Route::ServiceName if case.client == Client::Host => name(format!("{service}.shoal.internal.")),
            Route::ServiceName => name(service),
            Route::AllTasks => name(format!("tasks.{service}")),
            Route::Slot(slot) => name(format!("{slot}.{service}.shoal.internal.")),
        };

        let connect_timeout = match flow.route {
            Route::Forbidden(_) => Duration::from_secs(1),
            _ if flow.is_direct() => RECOVERY_MAX / 2,
            _ => RECOVERY_MAX * 4,
        };
        Probe {
            flow: self.next_id,
            traffic: (!flow.is_lookup()).then_some(case.traffic),
            family: case.family,
            destination,
            port: if case.target.is_name() { FIXED_PORT } else { Service::of(case).port(self.lab.rounds) },
            interval: self.interval,
            connect_timeout: connect_timeout * self.slowdown,
        }
    }

    /// Watches the flows before, during and after the event.
    fn observe(&mut self, services: &[Service], event: Event) -> Result<Timeline> {
        let calm = self.interval * 5;
        let steady = self.wait_until_steady(false);
        thread::sleep(calm);

        let started = now();
        events::perform(self.lab, services, event)?;
        let recovered = self.wait_until_steady(true);
        thread::sleep(calm);

        self.lab.recorder.order_all(&Order::Finish);
        Ok(Timeline { steady, event: started, recovered })
    }

    /// Waits until all flows are steady, and returns that time. A flow that does not become steady has failed.
    fn wait_until_steady(&mut self, is_after_event: bool) -> Time {
        let since = now();
        let found = self.poll(|evidence| {
            let is_excused = is_after_event && evidence.loses_entry();
            let expected = evidence.check_steady(since, now()).err().filter(|_| !is_excused);
            expected.map(|expected| Failure::not_steady(expected, is_after_event, evidence)).into_iter().collect()
        });
        self.failures.extend(found);
        now()
    }

    /// Waits for the attempts that are still in progress, and records all violations.
    fn judge(&mut self, timeline: Timeline) {
        // Let the reports of the last attempts arrive.
        thread::sleep(self.interval);
        let found = self.poll(|evidence| evidence.violations(timeline).into_iter().map(Failure::from).collect());
        self.failures.extend(found);
    }

    /// Checks the flows that have not failed yet, until no failure can go away or the time is up.
    fn poll(&self, check: impl Fn(&Evidence<'_>) -> Vec<Failure>) -> BTreeMap<usize, Vec<Failure>> {
        let deadline = Instant::now() + RECOVERY_MAX * self.slowdown;
        loop {
            let mut found = BTreeMap::new();
            for (id, flow) in self.flows.iter().filter(|(id, _)| !self.failures.contains_key(id)) {
                let records = self.lab.recorder.records();
                let failures = check(&Evidence {
                    flow: *flow,
                    attempts: &records.attempts[id],
                    tasks: records.tasks_of(&Service::of(flow.case).name(self.lab.rounds)),
                    client_addresses: &records.clients[&flow.origin.to_string()].addresses,
                    node_addresses: &self.node_addresses,
                });
                if !failures.is_empty() {
                    found.insert(*id, failures);
                }
            }

            if Instant::now() > deadline || !found.values().flatten().any(|failure| failure.is_pending) {
                return found;
            }
            thread::sleep(self.interval);
        }
    }
}
