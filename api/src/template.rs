//! The functions that Docker adds to Go templates, for `--format` and for the log option `tag`.

use std::borrow::Borrow;

use gotmpl::{Template, TemplateError, Value};

/// The size limit of a value that a template computes. It is about four times the size of the largest config.
const VALUE_BYTES_MAX: usize = 4 << 20;

/// Adds `json`, `lower`, `upper`, `title`, `truncate`, `pad`, `split` and `join` to a template before it is parsed.
pub fn with_docker_functions(mut template: Template) -> Template {
    type Function = fn(&[Value]) -> Value;
    fn text(arguments: &[Value], at: usize) -> String {
        arguments.get(at).map_or_default(Value::to_string)
    }
    fn number(arguments: &[Value], at: usize) -> usize {
        text(arguments, at).parse::<u16>().unwrap_or_default().into()
    }

    let functions: [(&str, Function); 7] = [
        ("json", |given| string(&given.first().map_or_default(json).to_string())),
        ("lower", |given| string(&text(given, 0).to_lowercase())),
        ("upper", |given| string(&text(given, 0).to_uppercase())),
        ("title", |given| string(&text(given, 0).split(' ').map(capitalised).collect::<Vec<_>>().join(" "))),
        ("truncate", |given| string(&text(given, 0).chars().take(number(given, 1)).collect::<String>())),
        ("pad", |given| string(&(" ".repeat(number(given, 1)) + &text(given, 0) + &" ".repeat(number(given, 2))))),
        ("split", |given| Value::List(text(given, 0).split(&text(given, 1)).map(string).collect())),
    ];

    for (name, function) in functions {
        template = template.func(name, move |given| Ok(function(given)));
    }
    template.func("join", |given| {
        let Some(Value::List(items)) = given.first() else { return Ok(string("")) };
        let texts: Vec<String> = items.iter().map(Value::to_string).collect();
        joined(&texts, &text(given, 1))
    })
}

/// Joins texts, unless the result would be too large.
pub fn joined<Text: Borrow<str>>(texts: &[Text], separator: &str) -> Result<Value, TemplateError> {
    check_value_size(texts.iter().map(|text| text.borrow().len() + separator.len()).sum())?;
    Ok(string(&texts.join(separator)))
}

/// Rejects the size of a value that a template must not compute.
pub fn check_value_size(bytes: usize) -> Result<(), TemplateError> {
    if bytes > VALUE_BYTES_MAX {
        return Err(TemplateError::Exec(format!("an intermediate value is longer than {VALUE_BYTES_MAX} bytes")));
    }
    Ok(())
}

fn capitalised(word: &str) -> String {
    let mut characters = word.chars();
    characters.next().map_or_default(|first| first.to_uppercase().chain(characters).collect())
}

fn string(text: &str) -> Value {
    Value::String(text.into())
}

fn json(value: &Value) -> serde_json::Value {
    match value {
        Value::Bool(truth) => (*truth).into(),
        Value::Int(number) => (*number).into(),
        Value::Uint(number) => (*number).into(),
        Value::Float(number) => (*number).into(),
        Value::String(text) => (&**text).into(),
        Value::List(items) => items.iter().map(json).collect(),
        Value::Map(fields) => fields.iter().map(|(name, value)| (&**name, json(value))).collect(),
        _ => serde_json::Value::Null,
    }
}
