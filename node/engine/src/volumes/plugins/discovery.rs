//! Finds plugins by their sockets and spec files. All calls block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use shoal_cluster::intent::model::service::driver::is_plugin;

use super::client::{Address, Failure};

/// The kinds of files that define a plugin, in order of precedence.
const EXTENSIONS: [&str; 3] = ["sock", "spec", "json"];
/// The rest of a longer spec file is ignored.
const SPEC_BYTES_MAX: u64 = 16 * 1024;
/// Further entries of a directory are ignored.
const ENTRIES_MAX: usize = 1_000;

/// The contents of a `.json` file.
#[derive(Deserialize)]
struct JsonSpec {
    #[serde(rename = "Addr", alias = "addr")]
    address: String,
    #[serde(rename = "TLSConfig")]
    tls: Option<serde_json::Value>,
}

/// Returns the names of all plugins.
pub(super) fn scan(directories: &[PathBuf]) -> BTreeSet<String> {
    let entries = directories.iter().flat_map(|path| fs::read_dir(path).into_iter().flatten().take(ENTRIES_MAX));
    let names = entries.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let stem = name.rsplit_once('.').filter(|(_, extension)| EXTENSIONS.contains(extension));
        Some(stem.map_or(name.as_str(), |(stem, _)| stem).to_owned())
    });
    names.filter(|name| is_plugin(name) && definition(directories, name).is_some()).collect()
}

/// Returns the address of a plugin.
pub(super) fn find(directories: &[PathBuf], name: &str) -> Result<Address, Failure> {
    let Some(path) = definition(directories, name) else {
        let searched: Vec<String> = directories.iter().map(|path| path.display().to_string()).collect();
        return Err(Failure::NotFound(searched.join(", ")));
    };
    if path.extension().is_some_and(|extension| extension == "sock") {
        return Ok(Address::Unix(path));
    }

    read_spec(&path).map_err(|reason| Failure::BadSpec(format!("{reason} ({})", path.display())))
}

/// Returns the file that defines a plugin. The file may be in a subdirectory that has the plugin's name.
fn definition(directories: &[PathBuf], name: &str) -> Option<PathBuf> {
    let places = directories.iter().flat_map(|directory| [directory.clone(), directory.join(name)]);
    let mut files = places.flat_map(|place| EXTENSIONS.map(|extension| place.join(format!("{name}.{extension}"))));
    files.find(|path| path.exists())
}

fn read_spec(path: &Path) -> Result<Address, String> {
    // Opening a FIFO would block.
    if !path.is_file() {
        return Err("it is not a regular file".to_owned());
    }

    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(SPEC_BYTES_MAX).read_to_string(&mut text));
    read.map_err(|error| error.to_string())?;
    if path.extension().is_some_and(|extension| extension == "spec") {
        return parse_url(text.trim(), false);
    }

    let spec: JsonSpec = serde_json::from_str(&text).map_err(|_| "expected a JSON object with the key Addr")?;
    parse_url(&spec.address, spec.tls.is_some())
}

fn parse_url(url: &str, has_tls: bool) -> Result<Address, String> {
    match url.split_once("://") {
        Some(("unix", path)) if path.starts_with('/') => Ok(Address::Unix(path.into())),
        Some((scheme, _)) if has_tls || scheme == "https" => {
            Err("TLS is not supported; use a Unix socket, or tcp:// without TLSConfig".to_owned())
        }
        Some(("tcp" | "http", rest)) if rest.contains(':') && !rest.trim_end_matches('/').contains('/') => {
            Ok(Address::Tcp(rest.trim_end_matches('/').to_owned()))
        }
        _ => Err("expected unix:///PATH or tcp://HOST:PORT".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_and_spec_files_are_found() {
        let top = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("run/first.sock", ""),
            ("run/own/own.sock", ""),
            ("run/empty/other.sock", ""),
            ("run/notes.txt", ""),
            ("etc/first.spec", "tcp://localhost:1"),
            ("etc/far.spec", "tcp://localhost:8080\n"),
            ("etc/near.json", r#"{"Name": "near", "Addr": "unix:///a.sock", "TLSConfig": null}"#),
            ("etc/secure.json", r#"{"Addr": "tcp://localhost:1", "TLSConfig": {}}"#),
            ("etc/wrong.spec", "localhost"),
        ] {
            let path = top.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        let directories = ["run", "etc", "missing"].map(|name| top.path().join(name));
        assert_eq!(Vec::from_iter(scan(&directories)), ["far", "first", "near", "own", "secure", "wrong"]);

        let address = |name| find(&directories, name).unwrap();
        assert_eq!(address("first"), Address::Unix(top.path().join("run/first.sock")));
        assert_eq!(address("own"), Address::Unix(top.path().join("run/own/own.sock")));
        assert_eq!(address("far"), Address::Tcp("localhost:8080".to_owned()));
        assert_eq!(address("near"), Address::Unix("/a.sock".into()));

        for (name, reason) in [("secure", "TLS is not supported"), ("wrong", "expected unix"), ("x", "not installed")] {
            assert!(find(&directories, name).unwrap_err().to_string().contains(reason), "{name}");
        }
    }
}
