//! Resolves the paths and variables of a file, so that it means the same after it has been merged with other files.

use std::path::{Component, Path, PathBuf};

use serde_json::{Value, json};

use super::merge::long_form;
use super::unresolved::Unresolved;

/// Makes the relative paths in a file start at `folder`, which is absolute or starts with a dot.
pub(super) fn rebase(file: &mut Value, folder: &Path) {
    let rebase = |path: Option<&mut Value>| {
        let Some(Value::String(path)) = path else { return };
        // A mark must neither make a path look relative nor be removed by `..`.
        let mut found = Unresolved::default();
        found.take_from_text(path);
        if !path.starts_with('~') {
            *path = normalize(&folder.join(&*path)).display().to_string();
        }
        path.push_str(&found.marks());
    };
    let rebase_key =
        |value: &mut Value, key: &str| rebase(if value.is_object() { value.get_mut(key) } else { Some(value) });

    for section in ["secrets", "configs"] {
        for object in objects(file, section) {
            rebase(object.get_mut("file"));
        }
    }
    for volume in objects(file, "volumes") {
        let device = volume.pointer_mut("/driver_opts/device");
        rebase(device.filter(|device| device.as_str().is_some_and(|path| path.starts_with('.'))));
    }
    for service in objects(file, "services") {
        for build in items(service, "build") {
            rebase_key(build, "context");
        }
        for env_file in items(service, "env_file") {
            rebase_key(env_file, "path");
        }
        for mount in items(service, "volumes") {
            if mount["type"] == "bind" || mount.as_str().is_some_and(|short| short.starts_with('.')) {
                rebase_key(mount, "source");
            }
        }
    }
}

/// Resolves `..`, so that files in different directories spell the same path in the same way.
pub(super) fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir && normal.file_name().is_some() {
            normal.pop();
        } else {
            normal.push(part);
        }
    }
    normal
}

/// Looks up the names without a value in `environment` and `args`, so that their values override earlier files.
pub(super) fn fill_variables(file: &mut Value, variables: &dyn Fn(&str) -> Option<String>) {
    let fill = |owner: &mut Value, key: &str| {
        let Some(pairs) = owner.get_mut(key) else { return };
        *pairs = long_form(pairs.take(), key);
        for (name, value) in pairs.as_object_mut().into_iter().flatten().filter(|(_, value)| value.is_null()) {
            *value = json!(variables(name));
        }
    };

    for service in objects(file, "services") {
        fill(service, "environment");
        for build in items(service, "build") {
            fill(build, "args");
        }
    }
}

/// Fills in the defaults that depend on the directory and the variables of an included file.
pub(super) fn finish_included(file: &mut Value, folder: &Path, variables: &dyn Fn(&str) -> Option<String>) {
    for section in ["secrets", "configs"] {
        for object in objects(file, section).filter_map(Value::as_object_mut) {
            if let Some(content) = object.get("environment").and_then(Value::as_str).and_then(variables) {
                object.remove("environment");
                object.insert("content".to_owned(), json!(content));
            }
        }
    }
    for service in objects(file, "services") {
        for build in items(service, "build") {
            if let Some(keys) = build.as_object_mut() {
                keys.entry("context").or_insert_with(|| json!(folder.display().to_string()));
            }
        }
    }
}

fn objects<'a>(file: &'a mut Value, section: &str) -> impl Iterator<Item = &'a mut Value> {
    file.get_mut(section).and_then(Value::as_object_mut).into_iter().flat_map(|objects| objects.values_mut())
}

/// Returns the items of a list. A single value is treated as a list of one item.
fn items<'a>(service: &'a mut Value, key: &str) -> &'a mut [Value] {
    match service.get_mut(key) {
        Some(Value::Array(list)) => list,
        Some(one) => std::slice::from_mut(one),
        None => &mut [],
    }
}
