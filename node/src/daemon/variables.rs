//! Finds the `SHOAL_*` variables in the daemon's environment that nothing reads.

use clap::{Args, Command};
use shoal_api::typos;

use super::UpArgs;

const PREFIX: &str = "SHOAL_";
/// The variables that belong to no flag of `shoal up`. The client and the package's scripts read some of them.
const WITHOUT_FLAG: &[&str] = &[
    "SHOAL_BUILDAH",
    "SHOAL_CONFIG",
    "SHOAL_CONTEXT",
    "SHOAL_DOCKER_SOCKET",
    "SHOAL_HOST",
    "SHOAL_JOIN_FILE",
    "SHOAL_KEEPER_OF",
    "SHOAL_NODE_BINARY",
    "SHOAL_SOCKET",
];

/// A variable that nothing reads. Its value may be a token, so it is never shown.
struct Unknown {
    name: String,
    intended: Option<String>,
}

impl Unknown {
    fn warning(&self) -> String {
        let name = self.name.escape_debug();
        match &self.intended {
            Some(intended) => format!("the daemon's variable {name} has no effect: did you mean {intended}?"),
            None => format!("the daemon's variable {name} has no effect: `shoal up --help` lists the variables"),
        }
    }
}

pub(super) fn log_unknown() {
    for variable in unknown(environment()) {
        tracing::warn!("{}", variable.warning());
    }
}

/// Returns a warning for each variable that resembles a setting. The others may belong to the operator's scripts.
pub(super) fn misspelt() -> Vec<String> {
    unknown(environment()).iter().filter(|variable| variable.intended.is_some()).map(Unknown::warning).collect()
}

fn environment() -> impl Iterator<Item = String> {
    std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned())
}

fn unknown(names: impl Iterator<Item = String>) -> Vec<Unknown> {
    let command = UpArgs::augment_args(Command::new("up"));
    let mut known: Vec<&str> = command.get_arguments().filter_map(|flag| flag.get_env()?.to_str()).collect();
    known.extend(WITHOUT_FLAG);

    let mut found = Vec::new();
    for name in names.filter(|name| name.to_ascii_uppercase().starts_with(PREFIX) && !known.contains(&name.as_str())) {
        let similar = typos::closest(&name, known.iter().copied(), 2);
        let overlapping = known.iter().copied().find(|known| known.starts_with(&name) || name.starts_with(known));
        found.push(Unknown { intended: similar.or(overlapping).map(str::to_owned), name });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_variables_get_the_closest_setting() {
        let names = "PATH SHOAL_SEED SHOAL_SOCKET SHOAL_METRIC_LISTEN SHOAL_ADVERTISE_ADDRESS SHOAL_VERSION";
        let found = unknown(names.split(' ').map(str::to_owned));
        let intended: Vec<_> = found.iter().map(|variable| variable.intended.as_deref()).collect();
        assert_eq!(intended, [Some("SHOAL_METRICS_LISTEN"), Some("SHOAL_ADVERTISE_ADDR"), None]);
    }
}
