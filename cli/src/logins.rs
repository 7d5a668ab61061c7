//! Docker's file of registry logins: where it is, how a login is added to it, and how one is shown to a node.

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, bail};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use hyper::header::HeaderValue;
use serde_json::{Value, json};
use shoal_images::Reference;
use shoal_images::registry::find_login;
pub use shoal_images::registry::logins_file as file;

/// Under this key Docker keeps the login to its hub.
const HUB_KEY: &str = "https://index.docker.io/v1/";

/// Returns this user's login to the registry of an image as `X-Registry-Auth` has it, if one can be found.
pub async fn header(image: &str) -> Option<HeaderValue> {
    let login = find_login(&file()?, image.parse::<Reference>().ok()?.domain()).await.ok()??;
    let login = json!({ "username": login.username, "password": login.password });
    let mut header = HeaderValue::try_from(URL_SAFE.encode(login.to_string())).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Writes the login into the file, beside all else that is there, readable by its owner only.
///
/// # Errors
/// If the file cannot be written, or is not of Docker's form. It is unchanged then.
pub fn keep(path: &Path, registry: &str, username: &str, password: &str) -> anyhow::Result<()> {
    let at = || format!("cannot keep the login in {}", path.display());
    let mut document: Value = match std::fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).with_context(at)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => json!({}),
        Err(error) => return Err(error).with_context(at),
    };
    if !document.is_object() || document.get("auths").is_some_and(|auths| !auths.is_object()) {
        bail!("{}: it is not what docker login writes", at());
    }
    let key = if registry == "docker.io" { HUB_KEY } else { registry };
    let auth = STANDARD.encode(format!("{username}:{password}"));
    document["auths"][key] = json!({ "auth": auth });
    let directory = path.parent().unwrap_or(Path::new("/"));
    std::fs::create_dir_all(directory).with_context(at)?;
    let beside = path.with_extension(format!("{}.tmp", std::process::id()));
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(0o600).open(&beside).with_context(at)?;
    let written = serde_json::to_vec_pretty(&document).map_err(io::Error::from).and_then(|text| file.write_all(&text));
    let kept = written.and_then(|()| file.sync_all()).and_then(|()| std::fs::rename(&beside, path));
    if kept.is_err() {
        // The error that matters is the first.
        let _ = std::fs::remove_file(&beside);
    }
    kept.with_context(at)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_login_is_kept_beside_what_docker_has_there() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/config.json");
        keep(&path, "docker.io", "anna", "geheim").unwrap();
        let mut document: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        document["HttpHeaders"] = json!({ "x": "y" });
        std::fs::write(&path, document.to_string()).unwrap();
        keep(&path, "reg:5000", "b", "p").unwrap();
        let document: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let auths = json!({ HUB_KEY: { "auth": "YW5uYTpnZWhlaW0=" }, "reg:5000": { "auth": "Yjpw" } });
        assert_eq!(document, json!({ "auths": auths, "HttpHeaders": { "x": "y" } }));
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
        std::fs::write(&path, "[]").unwrap();
        assert!(keep(&path, "x", "b", "p").is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "[]");
    }
}
