//! The commands that have a second spelling, because Docker has both.
//!
//! The help, the guides and all advice use only the main spelling.

/// Each alias, followed by its main spelling.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("start", "container start"),
    ("stop", "container stop"),
    ("restart", "container restart"),
    ("kill", "container kill"),
    ("rm", "container rm"),
    ("pause", "container pause"),
    ("unpause", "container unpause"),
    ("wait", "container wait"),
    ("rename", "container rename"),
    ("top", "container top"),
    ("port", "container port"),
    ("images", "image ls"),
    ("pull", "image pull"),
    ("tag", "image tag"),
    ("rmi", "image rm"),
    ("save", "image save"),
    ("load", "image load"),
    ("container run", "run"),
    ("container ps", "ps"),
    ("container ls", "ps"),
    ("container exec", "exec"),
    ("container logs", "logs"),
    ("container cp", "cp"),
    ("container stats", "stats"),
    ("system info", "info"),
    ("system events", "events"),
];

#[cfg(all(test, feature = "node"))]
mod tests {
    use clap::{Arg, Command};

    use super::*;
    use crate::commands::help::grouped;

    fn built() -> Command {
        let mut root = grouped();
        root.build();
        root
    }

    fn find<'a>(root: &'a Command, path: &str) -> &'a Command {
        let found = path.split_whitespace().try_fold(root, |parent, name| parent.find_subcommand(name));
        found.unwrap_or_else(|| panic!("`shoal {path}` does not exist"))
    }

    fn spellings(argument: &Arg) -> Vec<String> {
        let long = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        let short = argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
        long.map(|name| format!("--{name}")).chain(short.map(|letter| format!("-{letter}"))).collect()
    }

    fn options(command: &Command) -> Vec<String> {
        command.get_arguments().flat_map(spellings).collect()
    }

    #[test]
    fn alias_is_hidden_and_has_the_options_of_its_main_spelling() {
        let root = built();
        for (alias, main) in ALIASES {
            assert!(find(&root, alias).is_hide_set() && !find(&root, main).is_hide_set(), "{alias}");
            assert_eq!(options(find(&root, alias)), options(find(&root, main)), "{alias}");
        }
    }
}
