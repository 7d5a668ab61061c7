//! Checks the traffic contract on real nodes, for combinations of clients, targets, traffic, servers and events.
//!
//! `docs/internals/testing.md` describes the suite and its environment variables. The tasks run this same program as
//! their server or client. The rounds need root.

mod cases;
mod client;
mod contract;
mod events;
mod failures;
mod flows;
mod lab;
mod protocol;
mod recorder;
mod resolver;
mod round;
mod sample;
mod server;
mod unit;

use std::collections::BTreeSet;
use std::env;

use anyhow::{Context, Result, ensure};

use crate::support::harness::{self, Shared};
use cases::{Case, Filter};
use lab::Lab;

/// The choices that the environment variables make.
#[derive(Clone)]
struct Settings {
    /// The seed of the sample, or `None` for all cases.
    seed: Option<u64>,
    only: String,
    slowdown: u32,
}

impl Settings {
    fn from_environment() -> Result<Self> {
        let variable = |name: &str, default: &str| env::var(name).unwrap_or_else(|_| default.to_owned());
        let seed = match variable("SHOAL_TRAFFIC", "1").as_str() {
            "all" => None,
            seed => Some(seed.parse().context("SHOAL_TRAFFIC must be a seed or \"all\"")?),
        };
        let slowdown = variable("SHOAL_TRAFFIC_SLOWDOWN", "1").parse().ok().filter(|factor| (1..=100).contains(factor));
        let slowdown = slowdown.context("SHOAL_TRAFFIC_SLOWDOWN must be a number from 1 to 100")?;
        Ok(Self { seed, only: variable("SHOAL_TRAFFIC_ONLY", ""), slowdown })
    }

    fn cases(&self) -> Result<Vec<Case>> {
        let filter = Filter::parse(&self.only).context("SHOAL_TRAFFIC_ONLY is invalid")?;
        let mut cases = self.seed.map_or_else(Case::all, sample::sample);
        cases.retain(|case| filter.matches(*case));
        ensure!(!cases.is_empty(), "no case of the sample matches SHOAL_TRAFFIC_ONLY: set SHOAL_TRAFFIC=all");
        Ok(cases)
    }

    /// Returns the command that repeats one case, or all cases of a round.
    fn command_for(&self, cases: &[Case]) -> String {
        let seed = self.seed.filter(|_| cases.len() > 1).map_or("all".to_owned(), |seed| seed.to_string());
        let mut only = Vec::new();
        for (index, all) in cases::DIMENSIONS.iter().enumerate() {
            let used: BTreeSet<&str> = cases.iter().map(|case| case.values()[index]).collect();
            if used.len() < all.len() {
                only.extend(used);
            }
        }
        format!("SHOAL_TRAFFIC={seed} SHOAL_TRAFFIC_ONLY={} scripts/test --test traffic", only.join(","))
    }
}

/// Runs the server or the client of a task if the arguments ask for that. Returns `false` otherwise.
pub(crate) fn run_as_task() -> Result<bool> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    match &arguments[..] {
        [role, control] if role == "--server" => runtime()?.block_on(server::run(control))?,
        [role, control] if role == "--client" => runtime()?.block_on(client::run(control, &env::var("CLIENT")?))?,
        _ => return Ok(false),
    }
    Ok(true)
}

pub(crate) fn tests() -> Result<Vec<harness::Trial>> {
    let settings = Settings::from_environment()?;
    let shared: Shared<Option<Lab>> = Shared::new(|| Ok(None));
    let mut trials = unit::trials();

    for (name, cases) in sample::rounds(&settings.cases()?) {
        let settings = settings.clone();
        trials.push(shared.trial(&name, move |kept| {
            let mut lab = kept.take().map_or_else(Lab::create, Ok)?;
            print!("{} ", round::run(&mut lab, &cases, &settings)?);

            // The next round needs all three nodes.
            if !cases[0].event.removes_node() {
                *kept = Some(lab);
            }
            Ok(())
        }));
    }
    Ok(trials)
}
