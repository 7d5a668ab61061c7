//! Rules about comments, and about references to the documentation.

use std::path::{Path, PathBuf};

use crate::imports::CRATES;
use crate::sources::{files, production_modules, read, root};

fn rust_files() -> Vec<PathBuf> {
    let folders = CRATES.iter().map(|(folder, _)| *folder).chain(["tests"]);
    folders.flat_map(|folder| files(&root().join(folder), "rs")).collect()
}

#[test]
fn every_module_describes_its_purpose() {
    let mut problems = Vec::new();
    for module in CRATES.iter().flat_map(|(folder, _)| production_modules(folder)) {
        if !read(&module.file).starts_with("//!") {
            problems.push(format!("{} does not start with a //! comment", module.file.display()));
        }
        if module.path.last().is_some_and(|name| ["utils", "common", "helpers", "misc"].contains(&name.as_str())) {
            problems.push(format!("{} needs a name that says what it does", module.file.display()));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// rustfmt limits the width of code, but it does not wrap comments.
#[test]
fn comments_end_before_column_120() {
    let mut problems = Vec::new();
    let scripts = [".ci", "scripts", "simulations/regressions", "tests/bench"].into_iter().flat_map(|folder| {
        let entries = std::fs::read_dir(root().join(folder)).expect("the folder exists");
        entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file())
    });

    for file in rust_files().into_iter().chain(scripts) {
        for (index, line) in read(&file).lines().enumerate() {
            let is_comment = ["//", "# "].iter().any(|mark| line.trim_start().starts_with(mark));
            if is_comment && line.chars().count() >= 120 {
                problems.push(format!("{}:{}", file.display(), index + 1));
            }
        }
    }
    assert!(problems.is_empty(), "these comments are too long:\n{}", problems.join("\n"));
}

/// Code cites a page or a section by its path from the root of the repository.
#[test]
fn pages_cited_in_code_exist() {
    let mut problems = Vec::new();
    for file in rust_files() {
        let code = read(&file);
        for (start, _) in code.match_indices("docs/") {
            let is_end = |c: char| !(c.is_ascii_alphanumeric() || "/._-#".contains(c));
            let cited = code[start..].split(is_end).next().unwrap_or_default().trim_end_matches('.');
            if cited.contains(".md") && !exists(&root(), cited) {
                problems.push(format!("{}: {cited}", file.display()));
            }
        }
    }
    assert!(problems.is_empty(), "these pages or sections do not exist:\n{}", problems.join("\n"));
}

/// Comments and pages cite a source file in backticks. They may leave out the first folders of its path.
#[test]
fn cited_source_files_exist() {
    let sources = rust_files();
    let pages = files(&root().join("docs"), "md");

    let mut problems = Vec::new();
    for file in sources.iter().chain(&pages).chain([&root().join("CONTRIBUTING.md")]) {
        for cited in read(file).split('`') {
            let is_path = cited.contains('/') && cited.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
            if is_path && cited.ends_with(".rs") && !sources.iter().any(|source| source.ends_with(cited)) {
                problems.push(format!("{}: {cited}", file.display()));
            }
        }
    }
    assert!(problems.is_empty(), "these source files do not exist:\n{}", problems.join("\n"));
}

#[test]
fn links_in_the_documentation_work() {
    let mut pages = files(&root().join("docs"), "md");
    pages.extend(files(&root().join("examples"), "md"));
    pages.extend(["README.md", "CONTRIBUTING.md", "CHANGELOG.md"].map(|name| root().join(name)));

    let mut problems = Vec::new();
    for page in pages {
        let folder = page.parent().expect("a page is in a folder");
        let name = page.file_name().expect("a page has a name").to_string_lossy();
        for rest in read(&page).split("](").skip(1) {
            let link = rest.split(')').next().unwrap_or_default();
            let target = if link.starts_with('#') { format!("{name}{link}") } else { link.to_owned() };
            if !link.contains("://") && !exists(folder, &target) {
                problems.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(problems.is_empty(), "these links are broken:\n{}", problems.join("\n"));
}

/// Returns `true` if `FILE` or `FILE#section` exists, relative to a folder.
fn exists(folder: &Path, target: &str) -> bool {
    let Some((file, section)) = target.split_once('#') else {
        return folder.join(target).exists();
    };

    let page = std::fs::read_to_string(folder.join(file)).unwrap_or_default();
    page.lines().filter(|line| line.starts_with('#')).any(|heading| anchor(heading) == section)
}

fn anchor(heading: &str) -> String {
    let kept: String = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c)).collect();
    kept.trim().to_lowercase().replace(' ', "-")
}
