//! Groups the commands in `shoal --help` by subject. clap itself can only print one list.

use clap::{Command, CommandFactory};

use super::Cli;
use super::aliases::ALIASES;

const CONTAINER_NOTE: &str = "See also `shoal run`, `ps`, `exec`, `logs`, `cp` and `stats`.";

/// The headings, with their commands. All remaining commands follow under one more heading.
const GROUPS: &[(&str, &str)] = &[
    ("Getting started", "demo up join-token doctor"),
    ("Common commands", "stack service node status logs exec run ps dashboard"),
    ("Application resources", "secret config volume backup network cert"),
    ("Images and containers", "build image push login logout container cp compose"),
    ("Troubleshooting", "why inspect events stats requests debug port-forward"),
    ("Cluster operation", "upgrade alert plan simulate failover conflicts update leave"),
    ("Security", "access audit ca unlock unlock-key"),
];

/// Returns the definition of the command line, with a help text that groups its commands.
///
/// Only this definition hides the aliases, so that shells still complete them and they keep their man pages.
pub fn grouped() -> Command {
    let root = hide_aliases(Cli::command());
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

    template += &heading(&root, "Docker's spellings also work");
    for group in ["container", "image"] {
        let is_shortcut = |main: &str| main.split_once(' ').is_some_and(|(parent, _)| parent == group);
        let names: Vec<&str> = ALIASES.iter().filter(|(_, main)| is_shortcut(main)).map(|(alias, _)| *alias).collect();
        template += &format!("  {} (see `shoal {group}`)\n", names.join(", "));
    }
    template += "  swarm init, swarm join and the other commands of `docker swarm`\n";

    template += &heading(&root, "Options");
    root.help_template(template + "{options}{after-help}")
}

fn hide_aliases(mut root: Command) -> Command {
    let hide = |command: Command| command.hide(true);
    for (alias, _) in ALIASES {
        root = match alias.split_once(' ') {
            Some((group, name)) => root.mut_subcommand(group, |group| group.mut_subcommand(name, hide)),
            None => root.mut_subcommand(alias, hide),
        };
    }

    root.mut_subcommand("swarm", hide).mut_subcommand("container", |group| group.after_help(CONTAINER_NOTE))
}

fn heading(root: &Command, title: &str) -> String {
    let style = root.get_styles().get_header();
    format!("\n{style}{title}:{style:#}\n")
}

fn row(root: &Command, command: &Command) -> String {
    let style = root.get_styles().get_literal();
    let about = command.get_about().map_or_default(ToString::to_string);
    format!("  {style}{:<12}{style:#}  {about}\n", command.get_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_listed_once() {
        let help = grouped().render_help().to_string();
        for command in grouped().get_subcommands() {
            let rows = help.matches(&format!("\n  {:<12}  ", command.get_name())).count();
            assert_eq!(rows, usize::from(!command.is_hide_set()), "{}", command.get_name());
        }

        let (_, images) = help.split_once("Images and containers:").unwrap();
        assert!(images.contains("\n  image ") && !images.contains("\n  service "), "{help}");
    }

    #[test]
    fn hidden_shortcuts_are_named() {
        let help = grouped().render_help().to_string();
        assert!(help.contains("\n  images, pull, tag, rmi, save, load (see `shoal image`)\n"), "{help}");
    }
}
