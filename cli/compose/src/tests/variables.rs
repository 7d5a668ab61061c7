//! Tests that a stack is rejected if it needs a value that cannot be determined, and only then.

use super::single_machine::project;
use super::*;

/// Returns the unset variables that prevent the deployment of these files.
fn unset(texts: &[&str]) -> String {
    let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
    match read(&texts, &context(&files)) {
        Ok(_) => String::new(),
        Err(ComposeError::Unset(names)) => names.join(" "),
        Err(error) => panic!("{texts:?}: {error}"),
    }
}

#[test]
fn all_unset_variables_are_listed() {
    let text = "
x-shared: &shared { user: $A }
services:
  a: { <<: *shared, image: '${B}', environment: ['$C=1', 'X=${NONE:-$D}'], volumes: ['data:/d'], networks: { n: {} } }
  b: { image: i, profiles: [other, $E] }
volumes: { data: { name: $F } }
networks: { n: { name: $G }, default: { name: $H } }
secrets: { unused: { content: $I } }";
    assert_eq!(unset(&[text]), "A B C D E F G H I");
    assert_eq!(unset(&["include: ['${DIR}/other.yml']"]), "DIR");

    let error = stack(text).unwrap_err().to_string();
    assert!(["`NAME=`", "`${NAME:-}`", "`$$`"].iter().all(|remedy| error.contains(remedy)), "{error}");
}

#[test]
fn variables_outside_the_deployment_do_not_matter() {
    let base = "
name: $A
x-unused: { user: $A }
services:
  a: { image: i, user: $A, ports: ['80:80$A'], volumes: ['$A/x:/x'], build: { args: [T=$A] }, x-note: $A, expose: [$A] }
  b: { image: $A, profiles: [tools], secrets: [key], volumes: ['data:/d'], networks: [n] }
volumes: { data: { name: $A } }
networks: { n: { name: $A } }
secrets: { key: { file: $A } }";
    let over = "services: { a: { user: '${TAG:-$A}', ports: ['80:81'], volumes: ['/y:/x'], environment: [A] } }";
    assert_eq!(unset(&[base]), "A");
    assert_eq!(unset(&[base, over]), "");

    let inherited = "services: { a: { extends: b, profiles: !reset [] }, b: { image: i, user: $A, profiles: [x] } }";
    assert_eq!(unset(&[inherited]), "A");
}

#[test]
fn unset_variable_in_an_included_path_is_reported() {
    let included = "services: { a: { image: i, volumes: [{ type: bind, source: '${DIR}/../x', target: /x }] } }";
    let read = project(&[("compose.yaml", "include: [a/a.yml]"), ("a/a.yml", included)]);
    assert_eq!(read, Err(ComposeError::Unset(vec!["DIR".to_owned()])));
}

#[test]
fn preview_uses_empty_values_and_warns() {
    let shown = |keys: &str| preview(&[format!("services: {{ a: {{ image: i, {keys} }} }}")], &context(&files));

    let stack = shown("environment: ['A=<$UNSET>']").unwrap();
    assert_eq!(container(&stack.services[0]).env.unwrap(), ["A=<>"]);
    assert!(stack.warnings.len() == 1 && stack.warnings[0].contains("UNSET"), "{:?}", stack.warnings);

    let error = shown("scale: $UNSET").unwrap_err().to_string();
    assert!(error.contains("UNSET") && error.contains("services.a.scale"), "{error}");
}

#[test]
fn ambiguous_line_of_an_env_file_fails_if_it_is_used() {
    let variables = "HASH=$2y$10$secret\nURL=//$HASH\nPLAIN=1";
    let with = |keys: &str| {
        let included = format!("services: {{ a: {{ image: i, {keys} }} }}");
        project(&[("compose.yaml", "include: [a.yml]"), ("a.yml", &included), (".env", variables)])
    };

    for keys in ["user: $HASH", "user: $URL", "environment: [HASH]", "env_file: .env"] {
        let error = with(keys).unwrap_err().to_string();
        assert!(error.contains(".env: line 1: the value of HASH") && !error.contains("secret"), "{keys}: {error}");
    }
    for keys in ["user: $PLAIN", "env_file: .env, environment: [HASH=a, URL=b]"] {
        with(keys).unwrap();
    }
}

#[test]
fn unset_name_does_not_fall_back_to_an_earlier_file() {
    let with = |over: &str| {
        let base = "services: { a: { image: i, environment: [PASSWORD=development] } }".to_owned();
        read(&[base, format!("services: {{ a: {{ environment: {over} }} }}")], &context(&files))
    };
    let error = with("[PASSWORD]").unwrap_err().to_string();
    assert!(error.contains("`PASSWORD: !reset null`") && !error.contains("development"), "{error}");
    assert_eq!(container(&with("{ PASSWORD: !reset null }").unwrap().services[0]).env.unwrap(), [""; 0]);
}
