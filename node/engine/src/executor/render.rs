//! Runs full Go templates, such as the secrets and configs that have `--template-driver golang`.

use std::collections::BTreeMap;
use std::sync::Arc;

use gotmpl::{MissingKey, Template, TemplateError, Value};
use parking_lot::Mutex;
use shoal_api::template::joined;
use shoal_cluster::intent::model::object::DataKind;
use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::file::FileMount;

use crate::container::template::{Budget, bounded};

/// The kernel's limit on the size of one environment variable.
pub(super) const TEXT_BYTES_MAX: usize = 128 * 1024;

/// Files are handled one at a time, so that replicas and requests do not multiply the memory of a template.
static EXPANDING: Mutex<()> = Mutex::new(());

/// The values that a template's functions return.
struct Sources {
    /// The task's secrets and configs. As in Swarm, they are not expanded, even if they are templates too.
    files: Vec<(FileMount, Vec<u8>)>,
    env: BTreeMap<String, String>,
}

/// Rejects contents that are not a valid template. This can block.
pub fn check(kind: DataKind, contents: &[u8]) -> Result<(), String> {
    let _turn = EXPANDING.lock();
    bounded::check(swarm_template(), source(contents)?, &Budget::of_file()).map_err(|error| describe(kind, &error))
}

/// Replaces each template in a task's files with its expansion. `fields` is the value of `.` in the templates.
pub fn expand(spec: &TaskSpec, fields: &serde_json::Value, files: &mut [(FileMount, Vec<u8>)]) -> Result<(), String> {
    let templates = &spec.container.templated_files;
    if templates.is_empty() {
        return Ok(());
    }

    let variables = spec.env.iter().filter_map(|entry| entry.split_once('='));
    let env = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let sources = Arc::new(Sources { files: files.to_vec(), env });

    for (file, contents) in files.iter_mut().filter(|(file, _)| templates.contains(&file.id)) {
        let _turn = EXPANDING.lock();
        let expanded = source(contents).and_then(|source| {
            bounded::execute(file_template(&sources), source, fields, &Budget::of_file(), file.kind.bytes_max())
                .map_err(|error| describe(file.kind, &error))
        });
        let failed = |reason| format!("cannot expand the template in {} {}: {reason}", file.kind.word(), file.name);
        *contents = expanded.map_err(failed)?.into_bytes();
    }
    Ok(())
}

/// Expands a string of a task's spec, such as an environment variable.
pub(super) fn text(text: &str, fields: &serde_json::Value, budget: &Budget) -> Result<String, String> {
    bounded::execute(swarm_template(), text, fields, budget, TEXT_BYTES_MAX).map_err(|error| error.to_string())
}

fn swarm_template() -> Template {
    Template::new("template").missing_key(MissingKey::Error).func("join", join)
}

fn file_template(sources: &Arc<Sources>) -> Template {
    let mut template = swarm_template();
    for kind in [DataKind::Secret, DataKind::Config] {
        let sources = Arc::clone(sources);
        template = template.func(kind.word(), move |given| sources.file(kind, argument(given)?));
    }

    let sources = Arc::clone(sources);
    template.func("env", move |given| Ok(string(sources.env.get(argument(given)?).map_or("", String::as_str))))
}

fn source(contents: &[u8]) -> Result<&str, String> {
    str::from_utf8(contents).map_err(|_| "it is not UTF-8 text".to_owned())
}

fn describe(kind: DataKind, error: &bounded::Error) -> String {
    match error {
        // The message can quote the contents.
        bounded::Error::Template(TemplateError::Parse { line, .. } | TemplateError::Lex { line, .. })
            if kind == DataKind::Secret =>
        {
            format!("syntax error in line {line}")
        }
        error => error.to_string(),
    }
}

impl Sources {
    fn file(&self, kind: DataKind, target: &str) -> Result<Value, TemplateError> {
        let word = kind.word();
        let found =
            self.files.iter().find(|(file, _)| file.kind == kind && (file.target == target || file.path() == target));
        let Some((_, contents)) = found else {
            let reason = format!("{word} target {target:?} not found: add the {word} to the service with this target");
            return Err(TemplateError::Exec(reason));
        };

        let text = str::from_utf8(contents);
        text.map(string).map_err(|_| TemplateError::Exec(format!("{word} target {target:?} is not UTF-8 text")))
    }
}

/// Swarm's `join`, which takes the separator and then each text.
fn join(given: &[Value]) -> Result<Value, TemplateError> {
    let texts: Option<Vec<&str>> = given.iter().map(Value::as_str).collect();
    match texts.as_deref() {
        Some([separator, texts @ ..]) => joined(texts, separator),
        Some([]) | None => Err(TemplateError::Exec("join expects a separator and strings".to_owned())),
    }
}

fn argument(given: &[Value]) -> Result<&str, TemplateError> {
    let text = given.first().and_then(Value::as_str).filter(|_| given.len() == 1);
    text.ok_or_else(|| TemplateError::Exec("secret, config and env expect one string".to_owned()))
}

fn string(text: &str) -> Value {
    Value::String(text.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_cluster::ObjectId;
    use shoal_cluster::intent::model::object::ObjectName;

    use super::*;

    fn expanded(text: &str) -> Result<String, String> {
        let file = |kind, target: &str, contents: &str| {
            let name = ObjectName::new("name").unwrap();
            let file =
                FileMount { kind, id: ObjectId([1; 16]), name, target: target.to_owned(), uid: 0, gid: 0, mode: 0 };
            (file, contents.as_bytes().to_vec())
        };
        let files = vec![file(DataKind::Secret, "key", "sesame"), file(DataKind::Config, "/part", "{{raw}}")];
        let sources = Arc::new(Sources { files, env: [("A".to_owned(), "1".to_owned())].into() });

        let fields = json!({ "Task": { "Slot": "2" } });
        bounded::execute(file_template(&sources), text, &fields, &Budget::of_file(), 100)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn growing_values_are_stopped() {
        for growth in [
            "print $a $a",
            "$a | println $a",
            r#"printf "%s%s" $a $a"#,
            r#"printf "%q" $a"#,
            r#"join $a "" "" """#,
            "js $a",
            "or (and 1 (print $a $a))",
        ] {
            let source = r#"{{$a := "\\"}}{{range 25}}{{$a = GROWTH}}{{end}}"#.replace("GROWTH", growth);
            assert!(expanded(&source).unwrap_err().contains("intermediate value"), "{growth}");
        }
    }

    #[test]
    fn many_copies_of_a_value_are_stopped() {
        for action in [
            format!("print{}", " $a".repeat(2_000)),
            format!("join $a{}", r#" """#.repeat(2_000)),
            format!(r#"printf "{}" $a"#, "%[1]s".repeat(2_000)),
            format!(r#"printf "{}" 60000"#, "%[1]*[1]d".repeat(2_000)),
            format!(r#"printf "{}"{}"#, "%60000d".repeat(2_000), " 1".repeat(2_000)),
            format!("and{}", " (slice $a 1)".repeat(2_000)),
        ] {
            let source = r#"{{$a := printf "%60000s" ""}}{{$b := ACTION}}"#.replace("ACTION", &action);
            assert!(expanded(&source).unwrap_err().contains("intermediate value"), "{action:.40}");
        }
    }

    #[test]
    fn work_without_output_is_stopped() {
        let calls = r#"{{define "t"}}{{if .}}{{template "t" slice . 1}}{{template "t" slice . 1}}{{end}}{{end}}"#;
        let long_body = "{{$a := 1}}".repeat(1_000);
        for source in [
            "{{range 900}}{{range 900}}{{end}}{{end}}".to_owned(),
            format!("{{{{range 900}}}}{long_body}{{{{end}}}}"),
            format!(r#"{calls}{{{{template "t" "twenty letters here."}}}}"#),
        ] {
            assert!(text(&source, &json!({}), &Budget::of_spec()).unwrap_err().contains("steps"), "{source:.40}");
        }
    }

    #[test]
    fn deep_templates_do_not_overflow_the_stack() {
        for (branches, reason) in [(5_000, "recursion limit"), (70_000, "branches")] {
            let error = expanded(&["{{if 0}}", &"{{else if 0}}".repeat(branches), "{{end}}"].concat()).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }

        let nested = ["{{", &"print (".repeat(95), r#""""#, &")".repeat(95), r#"}}{{template "template"}}"#].concat();
        assert!(expanded(&nested).unwrap_err().contains("recursion limit"));
    }

    #[test]
    fn limits_do_not_change_results() {
        let fields = json!({ "List": ["a", null], "Map": { "k": 1 } });
        for source in [
            "",
            " \n",
            "{{range 2000}}{{.}},{{end}}",
            r#"{{printf "%5s|%[1]q|%03d|%v|%v" "a" 7 nil .Map}} {{"x" | printf "%s%s" "y" | len}}"#,
            r#"{{range $i, $v := slice .List 0}}{{if eq $i 1}}{{break}}{{end}}{{$v}}{{else}}none{{end}}"#,
            r#"{{block "b" .Map}}{{with $k := print .k}}{{$k}}{{end}}{{end}} {{or 1 (len 3)}} {{(or .Map).k}}"#,
        ] {
            let unlimited = gotmpl::execute(source, &gotmpl::to_value(&fields).unwrap()).unwrap();
            assert_eq!(text(source, &fields, &Budget::of_spec()).unwrap(), unlimited);
        }
    }

    #[test]
    fn swarms_functions_are_available() {
        let text = r#"{{secret "key"}} {{config "/part"}} {{join "-" (env "A") (env "B") .Task.Slot}}"#;
        assert_eq!(expanded(text).unwrap(), "sesame {{raw}} 1--2");
        assert_eq!(expanded(r#"{{if eq .Task.Slot "2" -}} two {{- end}}"#).unwrap(), "two");
        assert_eq!(expanded("{{range 2}}{{if eq . 0}}a{{else if eq . 1}}b{{end}}{{end}}c").unwrap(), "abc");
    }

    #[test]
    fn missing_label_is_empty() {
        let fields = json!({ "Labels": { "a.b": "x" } });
        let source = r#"[{{index .Labels "a.b"}}] [{{index .Labels "missing"}}] [{{index . "Labels" "a.b"}}]"#;
        assert_eq!(text(source, &fields, &Budget::of_spec()).unwrap(), "[x] [] [x]");
    }

    #[test]
    fn errors_give_the_reason() {
        for (text, reason) in [
            (r#"{{secret "name"}}"#, "not found"),
            (r#"{{config "key"}}"#, "not found"),
            ("{{.Task.Nope}}", "Nope"),
            ("{{env}}", "one string"),
            ("{{if .Task}}a", "one {{end}}"),
            ("a{{end}}b", "one {{end}}"),
            ("a{{else}}b", "one {{end}}"),
            ("{{range 200}}x{{end}}", "longer than 100 bytes"),
        ] {
            assert!(expanded(text).unwrap_err().contains(reason), "{text}");
        }
    }

    #[test]
    fn syntax_error_does_not_quote_a_secret() {
        assert_eq!(check(DataKind::Secret, b"a\n{{ if hunter2 "), Err("syntax error in line 2".to_owned()));
    }
}
