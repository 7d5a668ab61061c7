//! Generates the command reference, `docs/reference/cli.md`, from the clap definitions.
//!
//! The generator reads the definitions instead of the rendered help, which depends on the terminal width and shows the
//! current values of environment variables.

use std::path::Path;

use clap::{Arg, Command, CommandFactory};

use super::Cli;
use super::aliases::ALIASES;

const PAGE: &str = "../docs/reference/cli.md";
const UPDATE_COMMAND: &str = "SHOAL_UPDATE_DOCS=1 cargo test -p shoal --lib command_reference";

/// Returns `root` and all of its visible subcommands in depth-first order, each with a path like `shoal node ls`.
/// Aliases are left out.
pub(super) fn visible_commands(root: &Command) -> Vec<(String, &Command)> {
    commands_below(root.get_name().to_owned(), root)
}

fn commands_below(path: String, parent: &Command) -> Vec<(String, &Command)> {
    let mut commands = Vec::new();
    for command in subcommands(&path, parent) {
        commands.extend(commands_below(format!("{path} {}", command.get_name()), command));
    }
    commands.insert(0, (path, parent));
    commands
}

/// Returns the paths of each alias and of its main spelling.
fn alias_paths() -> impl Iterator<Item = (String, String)> {
    ALIASES.iter().map(|(alias, main)| (format!("shoal {alias}"), format!("shoal {main}")))
}

/// Returns the visible subcommands in alphabetical order.
fn subcommands<'a>(path: &str, command: &'a Command) -> Vec<&'a Command> {
    let is_alias = |name: &str| alias_paths().any(|(alias, _)| alias == format!("{path} {name}"));
    let is_visible =
        |command: &&Command| !command.is_hide_set() && command.get_name() != "help" && !is_alias(command.get_name());
    let mut subcommands: Vec<_> = command.get_subcommands().filter(is_visible).collect();
    subcommands.sort_by_key(|command| command.get_name());
    subcommands
}

fn page() -> String {
    let mut root = Cli::command();
    root.build();
    let commands = visible_commands(&root);

    let mut blocks = vec![
        "# Command reference".to_owned(),
        format!("<!-- Generated from the help texts. Do not edit. To update, run: {UPDATE_COMMAND} -->"),
        "This page lists every command and option of `shoal`. `shoal COMMAND --help` prints the same information."
            .to_owned(),
        "## Contents".to_owned(),
        contents(&root),
        "## Aliases".to_owned(),
        "These spellings of Docker also work, although `--help` does not list them as commands. The same applies to \
         [`shoal swarm`](#shoal-swarm)."
            .to_owned(),
        alias_table(),
    ];
    for (path, command) in &commands {
        blocks.extend(section(path, command));
    }
    blocks.join("\n\n") + "\n"
}

fn alias_table() -> String {
    let rows: Vec<_> = alias_paths().map(|(alias, main)| [format!("`{alias}`"), link(&main, &main)]).collect();
    table(["Alias", "Command"], &rows)
}

/// Returns a table with one row for each top-level command.
fn contents(root: &Command) -> String {
    let name = root.get_name();
    let mut rows = vec![[link(name, name), "Global options".to_owned(), String::new()]];
    for command in subcommands(name, root) {
        let path = format!("{name} {}", command.get_name());
        let links: Vec<String> = subcommands(&path, command)
            .iter()
            .map(|subcommand| link(subcommand.get_name(), &format!("{path} {}", subcommand.get_name())))
            .collect();
        rows.push([link(&path, &path), summary(command), links.join(", ")]);
    }
    table(["Command", "Description", "Subcommands"], &rows)
}

/// Returns the Markdown blocks that describe one command.
fn section(path: &str, command: &Command) -> Vec<String> {
    let depth = path.matches(' ').count();
    let heading = if depth < 2 { "##" } else { "###" };
    let about = command.get_long_about().or(command.get_about()).map_or_default(ToString::to_string);
    let usage = command.clone().render_usage().to_string();
    let mut blocks = vec![
        format!("{heading} {path}"),
        sentence(&escape(&about)),
        format!("```text\n{}\n```", usage.trim_start_matches("Usage:").trim()),
    ];

    let mut aliases: Vec<String> = command.get_visible_aliases().map(|alias| format!("`{alias}`")).collect();
    aliases.extend(alias_paths().filter(|(_, main)| main == path).map(|(alias, _)| format!("`{alias}`")));
    if !aliases.is_empty() {
        blocks.push(format!("Aliases: {}", aliases.join(", ")));
    }

    // The table of contents already lists the top-level commands.
    if depth > 0 && command.has_subcommands() {
        let row = |subcommand: &Command| {
            let text = format!("{path} {}", subcommand.get_name());
            [link(&text, &text), summary(subcommand)]
        };
        let rows: Vec<_> = subcommands(path, command).into_iter().map(row).collect();
        blocks.push(table(["Command", "Description"], &rows));
    }

    // Global options are described once, in the section of the top-level command.
    let is_inherited = |arg: &Arg| depth > 0 && (arg.is_global_set() || arg.get_id() == "help");
    let arguments = command.get_arguments().filter(|arg| !arg.is_hide_set() && !is_inherited(arg));
    let (positionals, mut options): (Vec<&Arg>, Vec<&Arg>) = arguments.partition(|arg| arg.is_positional());
    options.sort_by_key(|option| option.get_long());
    for (title, arguments) in [("Argument", positionals), ("Option", options)] {
        let rows: Vec<_> = arguments.iter().map(|arg| [format!("`{}`", syntax(arg)), description(arg)]).collect();
        if !rows.is_empty() {
            blocks.push(table([title, "Description"], &rows));
        }
    }

    if let Some(text) = command.get_after_long_help().or(command.get_after_help()) {
        blocks.extend(examples(&text.to_string()));
    }
    blocks
}

/// Returns an argument as it is typed, such as `-p, --publish <PORT>`.
fn syntax(arg: &Arg) -> String {
    match (arg.get_short(), arg.get_long()) {
        (Some(short), Some(_)) => format!("-{short}, {arg}"),
        _ => arg.to_string(),
    }
}

/// Returns an argument's help, followed by its possible values, its default and its environment variable.
fn description(arg: &Arg) -> String {
    let help = if arg.get_id() == "help" {
        "Print help".to_owned()
    } else {
        arg.get_long_help().or(arg.get_help()).map_or_default(ToString::to_string)
    };
    let mut lines = vec![sentence(&escape(&help)).replace("\n\n", "<br>").replace('\n', " ")];

    let takes_values = arg.get_action().takes_values();
    if takes_values && !arg.is_hide_possible_values_set() {
        let mut undescribed = Vec::new();
        for value in arg.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
            match value.get_help() {
                Some(help) => lines.push(format!("`{}`: {}", value.get_name(), sentence(&escape(&help.to_string())))),
                None => undescribed.push(format!("`{}`", value.get_name())),
            }
        }
        if !undescribed.is_empty() {
            lines.push(format!("Values: {}.", undescribed.join(", ")));
        }
    }

    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    if takes_values && !defaults.is_empty() && !arg.is_hide_default_value_set() {
        lines.push(format!("Default: `{}`.", defaults.join(",")));
    }
    if let Some(variable) = arg.get_env() {
        lines.push(format!("Environment variable: `{}`.", variable.to_string_lossy()));
    }
    lines.join("<br>")
}

/// Converts the indented lines of an "Examples:" section to a code block, and keeps the text after them as prose.
fn examples(text: &str) -> Vec<String> {
    let mut lines = text.trim_start_matches("Examples:").lines().peekable();
    let mut code = Vec::new();
    while let Some(line) = lines.next_if(|line| line.is_empty() || line.starts_with("  ")) {
        code.push(line.trim_prefix("  "));
    }

    let mut blocks = vec!["Examples:".to_owned(), format!("```sh\n{}\n```", code.join("\n").trim())];
    let prose: Vec<&str> = lines.collect();
    if !prose.is_empty() {
        blocks.push(escape(&prose.join("\n")));
    }
    blocks
}

fn summary(command: &Command) -> String {
    escape(&command.get_about().map_or_default(ToString::to_string))
}

fn link(text: &str, path: &str) -> String {
    format!("[`{text}`](#{})", path.replace(' ', "-"))
}

/// Restores the final period that clap removes from a doc comment.
fn sentence(text: &str) -> String {
    if text.is_empty() || text.ends_with('.') { text.to_owned() } else { format!("{text}.") }
}

/// Escapes the characters that Markdown would interpret, except inside code spans.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut in_code = false;
    for character in text.chars() {
        match character {
            '`' => in_code = !in_code,
            '<' | '*' if !in_code => escaped.push('\\'),
            _ => {}
        }
        escaped.push(character);
    }
    escaped
}

fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    let mut lines = vec![format!("| {} |", header.join(" | ")), format!("|{}", "---|".repeat(N))];
    for row in rows {
        let cells = row.each_ref().map(|cell| cell.replace('|', "\\|"));
        lines.push(format!("| {} |", cells.join(" | ")));
    }
    lines.join("\n")
}

#[test]
fn command_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(PAGE);
    let expected = page();

    if std::env::var_os("SHOAL_UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &expected).unwrap();
    }

    let actual = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(actual == expected, "docs/reference/cli.md is out of date. To update it, run: {UPDATE_COMMAND}");
}
