//! Finds the repository's files, and the paths that the production code in a Rust file refers to.

use std::fs;
use std::path::{Path, PathBuf};

use syn::punctuated::Punctuated;
use syn::visit::{self, Visit};

/// Returns the root of the repository.
///
/// Cargo runs tests in the folder of their crate. `CARGO_MANIFEST_DIR` would be wrong when a build of another clone
/// is reused.
pub(crate) fn root() -> PathBuf {
    PathBuf::from("..")
}

pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

/// Returns all files with this extension in a folder and its subfolders, in order.
pub(crate) fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|own| own == extension) {
            found.push(path);
        }
    }

    found.sort();
    found
}

/// A Rust file that is not only for tests.
pub(crate) struct Module {
    pub(crate) file: PathBuf,
    /// The module's path inside its crate. It is empty for the crate root.
    pub(crate) path: Vec<String>,
}

pub(crate) fn production_modules(crate_folder: &str) -> Vec<Module> {
    let source = root().join(crate_folder).join("src");
    let mut modules = Vec::new();
    for file in files(&source, "rs") {
        let relative = file.strip_prefix(&source).expect("the file was found in this folder").with_extension("");
        let mut path: Vec<String> = relative.iter().map(|part| part.to_string_lossy().into_owned()).collect();
        if path == ["lib"] {
            path.clear();
        }
        if !path.iter().any(|part| part == "tests" || part == "testing") {
            modules.push(Module { file, path });
        }
    }

    assert!(!modules.is_empty(), "{} has no Rust files", source.display());
    modules
}

/// Returns the paths that a module's code refers to, except in items with `#[cfg(test)]`.
///
/// Paths that begin with `self` or `super` are resolved, so every path into the same crate begins with `crate`.
pub(crate) fn referenced_paths(code: &str, module: &[String]) -> Vec<String> {
    let mut collector = PathCollector { module: module.to_vec(), paths: Vec::new() };
    collector.visit_file(&syn::parse_file(code).expect("the file is valid Rust"));
    collector.paths
}

struct PathCollector {
    module: Vec<String>,
    paths: Vec<String>,
}

impl PathCollector {
    fn add(&mut self, mut segments: Vec<String>) {
        if segments.len() > 1 && matches!(segments[0].as_str(), "self" | "super") {
            let parents = segments.iter().filter(|segment| *segment == "super").count();
            segments.retain(|segment| segment != "self" && segment != "super");
            let base = &self.module[..self.module.len().saturating_sub(parents)];
            segments = [&["crate".to_owned()], base, &segments].concat();
        }
        self.paths.push(segments.join("::"));
    }

    fn add_imports(&mut self, prefix: &[String], tree: &syn::UseTree) {
        let with = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        match tree {
            syn::UseTree::Path(path) => self.add_imports(&with(&path.ident), &path.tree),
            syn::UseTree::Name(name) => self.add(with(&name.ident)),
            syn::UseTree::Rename(rename) => self.add(with(&rename.ident)),
            syn::UseTree::Glob(_) => self.add([prefix, &["*".to_owned()]].concat()),
            syn::UseTree::Group(group) => {
                for item in &group.items {
                    self.add_imports(prefix, item);
                }
            }
        }
    }
}

fn is_test_only(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Ident>().is_ok_and(|name| name == "test")
    })
}

impl<'ast> Visit<'ast> for PathCollector {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let attributes: &[syn::Attribute] = match item {
            syn::Item::Const(item) => &item.attrs,
            syn::Item::Fn(item) => &item.attrs,
            syn::Item::Impl(item) => &item.attrs,
            syn::Item::Mod(item) => &item.attrs,
            syn::Item::Struct(item) => &item.attrs,
            syn::Item::Use(item) => &item.attrs,
            _ => &[],
        };
        if !is_test_only(attributes) {
            visit::visit_item(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, function: &'ast syn::ImplItemFn) {
        if !is_test_only(&function.attrs) {
            visit::visit_impl_item_fn(self, function);
        }
    }

    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        self.module.push(module.ident.to_string());
        visit::visit_item_mod(self, module);
        self.module.pop();
    }

    fn visit_item_use(&mut self, import: &'ast syn::ItemUse) {
        self.add_imports(&[], &import.tree);
    }

    /// `pub(in crate::x)` names a module without using it.
    fn visit_visibility(&mut self, _: &'ast syn::Visibility) {}

    fn visit_path(&mut self, path: &'ast syn::Path) {
        self.add(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        visit::visit_path(self, path);
    }

    /// Reads the arguments of macros that take expressions, such as `assert!` and `format!`.
    fn visit_macro(&mut self, call: &'ast syn::Macro) {
        visit::visit_macro(self, call);
        let arguments = call.parse_body_with(Punctuated::<syn::Expr, syn::Token![,]>::parse_terminated);
        for argument in arguments.iter().flatten() {
            self.visit_expr(argument);
        }
    }
}

#[test]
fn code_after_a_test_module_is_read() {
    let code = "
        #[cfg(test)]
        mod tests { use crate::allowed_in_tests; }
        use crate::{plan::Plan, io};
        fn late() { assert!(super::intent::check()); }
    ";

    let paths = referenced_paths(code, &["membership".to_owned()]);
    assert_eq!(paths, ["crate::plan::Plan", "crate::io", "assert", "crate::intent::check"]);
}
