//! Parses and executes untrusted templates, with limits on their stack, work, memory and output.

use std::{fmt, io, panic, thread};

use gotmpl::{Template, TemplateError, Value};

use super::meter::{self, Budget};

/// The parser calls itself for each `else if` and `else with`, and has no limit for them.
const BRANCHES_MAX: usize = 5_000;
/// Enough for [`BRANCHES_MAX`] in an unoptimised build. Only the part that is used takes memory.
const STACK_BYTES: usize = 32 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error("each if, range and with needs exactly one {{{{end}}}}")]
    Unbalanced,
    #[error("it has more than {BRANCHES_MAX} `else if` and `else with` branches")]
    TooManyBranches,
    #[error("the result is longer than {0} bytes")]
    TooLong(usize),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}

/// Checks the syntax of a template.
pub(crate) fn check(template: Template, source: &str, budget: &Budget) -> Result<(), Error> {
    budget.count_source(source)?;
    on_large_stack(|| parse(template, source).map(drop))
}

/// Executes `source` with the name, options and functions of `template`. `fields` is the value of `.`.
pub(crate) fn execute(
    template: Template,
    source: &str,
    fields: &serde_json::Value,
    budget: &Budget,
    bytes_max: usize,
) -> Result<String, Error> {
    budget.count_source(source)?;
    on_large_stack(|| {
        let fields = gotmpl::to_value(fields)?;
        let template = meter::attach(parse(template, source)?, budget).func("index", index);
        let mut output = Output { text: String::new(), bytes_max, is_full: false };

        let executed = if template.lookup(template.name()).is_some() {
            template.execute_template_fmt(&mut output, template.name(), &fields)
        } else {
            // A template that has only white space is not listed under its name, and needs no meter.
            template.execute_fmt(&mut output, &fields)
        };
        match executed {
            Ok(()) => Ok(output.text),
            Err(_) if output.is_full => Err(Error::TooLong(bytes_max)),
            Err(error) => Err(error.into()),
        }
    })
}

fn on_large_stack<T: Send>(work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work).map_err(Error::Thread)?;
        thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}

fn parse(template: Template, source: &str) -> Result<Template, Error> {
    let after_else = source.split("else").skip(1).map(str::trim_start);
    if after_else.filter(|rest| rest.starts_with("if") || rest.starts_with("with")).count() > BRANCHES_MAX {
        return Err(Error::TooManyBranches);
    }

    // Only one syntax tree is in memory at a time, and a syntax error takes precedence.
    let balanced = check_blocks(source);
    let template = template.parse(source)?;
    balanced.map(|()| template)
}

/// Rejects a missing or surplus `{{end}}`, as Go does. The parser accepts both, and drops the text after the latter.
fn check_blocks(text: &str) -> Result<(), Error> {
    let reads_past = |suffix: &str| {
        let marked = format!(r#"{text} {suffix}{{{{define "end marker"}}}}.{{{{end}}}}"#);
        Template::new("").parse(&marked).is_ok_and(|template| template.lookup("end marker").is_some())
    };

    if reads_past("") && !reads_past("{{end}}") { Ok(()) } else { Err(Error::Unbalanced) }
}

/// Go's `index` for maps of strings, such as labels: a missing key gives an empty string instead of `<no value>`.
fn index(given: &[Value]) -> Result<Value, TemplateError> {
    let Some((collection, keys)) = given.split_first() else {
        return Err(TemplateError::Exec("index expects a map or list, and a key".to_owned()));
    };

    let found = keys.iter().try_fold(collection.clone(), |value, key| value.index(key))?;
    Ok(if matches!(found, Value::Nil) { Value::String("".into()) } else { found })
}

/// A string with a size limit.
struct Output {
    text: String,
    bytes_max: usize,
    is_full: bool,
}

impl fmt::Write for Output {
    fn write_str(&mut self, more: &str) -> fmt::Result {
        self.is_full = self.text.len() + more.len() > self.bytes_max;
        if self.is_full {
            return Err(fmt::Error);
        }
        self.text.push_str(more);
        Ok(())
    }
}
