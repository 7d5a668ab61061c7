//! Selects scripts by the released core that they need, and reports the scripts that this build cannot run.

#![expect(clippy::print_stdout, reason = "the command's output")]

use anyhow::bail;
use shoal_simulations::options::Release;
use shoal_simulations::script::Script;

/// A group of scripts. `Recent` and `Old` together contain every script once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Cores {
    /// Everything
    #[default]
    All,
    /// Everything that needs only the current core or the core of the previous release
    Recent,
    /// Everything that needs the core of an older release
    Old,
}

impl Cores {
    /// Returns `true` if the group contains the scripts that need this release.
    pub(crate) fn contains(self, needed: Option<Release>) -> bool {
        let is_old = needed.is_some_and(|release| release != Release::previous());
        match self {
            Self::All => true,
            Self::Recent => !is_old,
            Self::Old => is_old,
        }
    }
}

/// The scripts and mutations that were selected but cannot run, because this build lacks their core.
#[derive(Debug, Default)]
pub(crate) struct Skipped(Vec<(String, Release)>);

impl Skipped {
    /// Returns `true` if this build has the needed core. Otherwise records the name as skipped.
    pub(crate) fn can_run(&mut self, name: String, needed: Option<Release>) -> bool {
        let Some(missing) = needed.filter(|release| !release.is_built()) else { return true };
        self.0.push((name, missing));
        false
    }

    /// Returns the scripts of a group that this build can run, and records the group's other scripts as skipped.
    pub(crate) fn select(&mut self, mut scripts: Vec<Script>, cores: Cores) -> Vec<Script> {
        scripts.retain(|script| cores.contains(script.needed_release()));
        scripts.retain(|script| self.can_run(script.name(), script.needed_release()));
        scripts
    }

    /// Prints the names and their number. Fails if nothing has run, or if anything was skipped and `CI` is set.
    pub(crate) fn report(&self, ran: usize) -> anyhow::Result<()> {
        for (name, release) in &self.0 {
            println!("SKIPPED {name}: it needs a build with `--features {}`", release.feature());
        }

        let count = self.0.len();
        if count > 0 {
            println!("{count} skipped because this build lacks their core; `--features released` adds all cores");
        }
        if count > 0 && std::env::var_os("CI").is_some() {
            bail!("{count} skipped, which is a failure because CI is set; add the cores, or select with --cores");
        }
        if ran == 0 {
            bail!("nothing has run, because everything was skipped or nothing was selected");
        }
        Ok(())
    }
}
