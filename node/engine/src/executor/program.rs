//! Keeps the program of a service's command out of task errors.
//!
//! Every role can read these errors, also in problems and node conditions. A command is confidential, and a quoting
//! mistake makes the whole command line the name of the program.

use shoal_cluster::intent::model::service::TaskSpec;

const PLACEHOLDER: &str = "<program>";

/// Replaces the program with a placeholder.
pub(super) fn hide(error: &str, spec: &TaskSpec) -> String {
    let Some(program) = program_of(spec) else { return error.to_owned() };
    let error = error.replace(&format!("{program:?}"), &format!("{PLACEHOLDER:?}"));

    // runc and crun also print a path without quotes, and crun puts a name in backticks.
    if program.contains('/') {
        error.replace(program.as_str(), PLACEHOLDER)
    } else {
        error.replace(&format!("`{program}`"), &format!("`{PLACEHOLDER}`"))
    }
}

/// Puts the program back, for a reader who may see the spec.
pub fn reveal(error: &str, spec: &TaskSpec) -> String {
    let Some(program) = program_of(spec) else { return error.to_owned() };
    error.replace(PLACEHOLDER, &program.escape_debug().to_string())
}

fn program_of(spec: &TaskSpec) -> Option<&String> {
    spec.command.first().or(spec.args.first())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_is_hidden_in_the_errors_of_all_runtimes() {
        let mut spec = crate::testing::views().services[0].spec.task.clone();
        for (program, error) in [
            ("app -p secret", r#"executable "app -p secret" not found in $PATH"#),
            ("/secret", r#"exec: "/secret": stat /secret: no such file or directory"#),
            ("secret", "executable file `secret` not found in $PATH"),
        ] {
            spec.command = vec![program.to_owned()];
            let hidden = hide(error, &spec);
            assert!(!hidden.contains("secret"), "{hidden}");
            assert_eq!(reveal(&hidden, &spec), error);
        }
    }
}
