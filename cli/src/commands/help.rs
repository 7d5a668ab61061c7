//! Groups the commands in `shoal --help` by subject. clap itself can only print one list.

use clap::{Command, CommandFactory};

use super::Cli;

/// The headings, with their commands. All remaining commands follow under one more heading.
const GROUPS: &[(&str, &str)] = &[
    ("Getting started", "demo up doctor dashboard"),
    ("Applications", "stack service secret config volume backup network cert"),
    ("Troubleshooting", "status why logs requests exec debug stats events inspect port-forward alert audit"),
    (
        "Cluster",
        "node access join-token leave plan simulate failover conflicts upgrade update ca unlock unlock-key swarm",
    ),
    ("Containers", "container compose run ps start stop restart kill rm pause unpause wait rename cp top port"),
    ("Images", "image build images pull push tag rmi save load login logout"),
];

/// Returns the definition of the command line, with a help text that groups its commands.
pub fn grouped() -> Command {
    let root = Cli::command();
    let mut remaining: Vec<&Command> = root.get_subcommands().filter(|command| !command.is_hide_set()).collect();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();

    for (title, names) in GROUPS {
        template += &heading(&root, title);
        for name in names.split(' ') {
            // A client-only build lacks some commands.
            if let Some(index) = remaining.iter().position(|command| command.get_name() == name) {
                template += &row(&root, remaining.remove(index));
            }
        }
    }

    template += &heading(&root, "Other commands");
    for command in remaining {
        template += &row(&root, command);
    }

    template += &heading(&root, "Options");
    root.help_template(template + "{options}{after-help}")
}

fn heading(root: &Command, title: &str) -> String {
    let style = root.get_styles().get_header();
    format!("\n{style}{title}:{style:#}\n")
}

fn row(root: &Command, command: &Command) -> String {
    let style = root.get_styles().get_literal();
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    format!("  {style}{:<12}{style:#}  {about}\n", command.get_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_listed_once() {
        let help = grouped().render_help().to_string();
        for command in Cli::command().get_subcommands() {
            let rows = help.matches(&format!("\n  {} ", command.get_name())).count();
            assert_eq!(rows, usize::from(!command.is_hide_set()), "{}", command.get_name());
        }

        let (_, images) = help.split_once("Images:").unwrap();
        assert!(images.contains("\n  rmi ") && !images.contains("\n  service "), "{help}");
    }
}
