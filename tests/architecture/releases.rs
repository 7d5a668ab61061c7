//! Checks the version and the format of this source against the list of releases.

use crate::sources::{read, root};

#[test]
fn releases_have_full_commits() {
    let releases = read(&root().join("releases.txt"));
    for line in releases.lines().filter(|line| !line.starts_with('#')) {
        let [_version, name, _format, commit] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("`{line}` does not have four columns");
        };
        assert!(commit.len() == 40 && commit.starts_with(name), "{commit} is not the full commit of {name}");
    }
}

#[test]
fn new_format_has_a_new_version() {
    let releases = read(&root().join("releases.txt"));
    let last: Vec<&str> = releases.lines().last().expect("there is a release").split(' ').collect();
    let released_format: u16 = last[2].parse().expect("a format is a number");

    let source = read(&root().join("cluster/src/wire/extension.rs"));
    let format = source.lines().find_map(|line| line.strip_circumfix("pub const FORMAT: u16 = ", ';'));
    let format: u16 = format.expect("the core defines its format").parse().expect("a format is a number");

    if format != released_format {
        assert_eq!(format, released_format + 1, "a release raises the format by at most one");
        assert_ne!(env!("CARGO_PKG_VERSION"), last[0], "the format has changed, so raise the version in Cargo.toml");
    }
}
