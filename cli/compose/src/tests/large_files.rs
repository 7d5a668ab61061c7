//! Tests that large files are read, and that nothing expands a small file without limit.

use std::cell::Cell;

use super::*;

#[test]
fn many_services_share_one_anchor() {
    let services: String = (0..300).map(|number| format!("s{number}: {{ <<: *a, environment: *e }},")).collect();
    let text = format!("x-a: &a {{ image: i }}\nx-e: &e {{ TZ: UTC }}\nservices: {{ {services} }}");
    assert_eq!(stack(&text).unwrap().services.len(), 300);
}

#[test]
fn extended_file_is_read_once() {
    let bases: String = (0..150).map(|number| format!("b{number}: {{ image: i{number} }},")).collect();
    let reads = Cell::new(0);
    let files = |_: &Path, _| {
        reads.update(|count| count + 1);
        Ok(format!("services: {{ {bases} }}").into_bytes())
    };

    let extending = |number| format!("s{number}: {{ extends: {{ file: common.yml, service: b{number} }} }},");
    let text = format!("services: {{ {} }}", (0..150).map(extending).collect::<String>());
    let stack = read(&[text], &context(&files)).unwrap();
    assert_eq!(container(&service(&stack, "shop_s7")).image.as_deref(), Some("i7"));
    assert_eq!(reads.get(), 1);
}

#[test]
fn ranges_variables_and_files_share_one_budget() {
    let files = |_: &Path, _| Ok(vec![b'#'; 400_000]);
    let variables = |_: &str| Some("v".repeat(100_000));
    let context = ReadContext { variables: &variables, ..context(&files) };

    let configs: String = (0..200).map(|number| format!("c{number}: {{ file: large }},")).collect();
    for text in [
        format!("services: {{ a: {{ image: i, ports: [{}] }} }}", "'1-20000:1-20000',".repeat(2_000)),
        format!("services: {{ a: {{ image: i, command: [{}] }} }}", "$LARGE,".repeat(2_000)),
        format!("services: {{ a: {{ image: i }} }}\nconfigs: {{ {configs} }}"),
    ] {
        assert_eq!(read(&[text], &context).unwrap_err(), ComposeError::TooLarge);
    }
}
