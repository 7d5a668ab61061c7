//! Reads and writes registry credentials in Docker's `config.json`.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard::models::AuthConfig;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use shoal_client::{Client, Credentials};
use shoal_images::Reference;
pub use shoal_images::registry::logins_file as file;
use shoal_images::registry::{Login, find_login};

/// The key under which Docker stores the credentials for Docker Hub.
const HUB_KEY: &str = "https://index.docker.io/v1/";

/// The sections of the file that name registries.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Registries {
    auths: Option<BTreeMap<String, IgnoredAny>>,
    cred_helpers: Option<BTreeMap<String, IgnoredAny>>,
}

/// Returns a client that sends the user's credentials for the registry of `image`, if they can be read.
pub async fn logged_in(client: &Client, image: Option<&str>) -> Client {
    let credentials = match image.map(str::parse::<Reference>) {
        Some(Ok(reference)) => for_registry(reference.domain()).await.unwrap_or_default(),
        Some(Err(_)) | None => None,
    };
    client.with_credentials(credentials)
}

pub async fn for_registry(host: &str) -> anyhow::Result<Option<Credentials>> {
    let Some(file) = file() else { return Ok(None) };
    Ok(find_login(&file, host).await?.map(|login| Credentials::Registry(auth_config(login, None))))
}

pub async fn for_all_registries() -> Option<Credentials> {
    let file = file()?;
    let registries: Registries = serde_json::from_slice(&std::fs::read(&file).ok()?).ok()?;

    let mut logins = BTreeMap::new();
    for (key, _) in registries.auths.into_iter().chain(registries.cred_helpers).flatten() {
        let address = key.split_once("://").map_or(key.as_str(), |(_, address)| address);
        let host = if key == HUB_KEY { "docker.io" } else { address.split('/').next().unwrap_or(address) };
        if let Ok(Some(login)) = find_login(&file, host).await {
            logins.insert(key.clone(), auth_config(login, Some(key)));
        }
    }
    Some(Credentials::AllRegistries(logins))
}

fn auth_config(login: Login, serveraddress: Option<String>) -> AuthConfig {
    AuthConfig { username: Some(login.username), password: Some(login.password), serveraddress }
}

/// Adds credentials to the file and keeps its other contents. Only the owner can read the new file.
///
/// # Errors
/// Fails if the file cannot be written or is not in Docker's format. In that case the file is unchanged.
pub fn store(path: &Path, registry: &str, username: &str, password: &str) -> anyhow::Result<()> {
    let context = || format!("cannot store the credentials in {}", path.display());
    let mut document: Value = match std::fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).with_context(context)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => json!({}),
        Err(error) => return Err(error).with_context(context),
    };
    if !document.is_object() || document.get("auths").is_some_and(|auths| !auths.is_object()) {
        bail!("{}: the file is not in the format of `docker login`", context());
    }

    let key = if registry == "docker.io" { HUB_KEY } else { registry };
    let auth = STANDARD.encode(format!("{username}:{password}"));
    document["auths"][key] = json!({ "auth": auth });

    let directory = path.parent().unwrap_or(Path::new("/"));
    std::fs::create_dir_all(directory).with_context(context)?;
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(0o600).open(&temporary).with_context(context)?;

    let written = serde_json::to_vec_pretty(&document).map_err(io::Error::from).and_then(|text| file.write_all(&text));
    let stored = written.and_then(|()| file.sync_all()).and_then(|()| std::fs::rename(&temporary, path));
    if stored.is_err() {
        // Report the original error, even if the cleanup fails too.
        let _ = std::fs::remove_file(&temporary);
    }
    stored.with_context(context)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn storing_credentials_keeps_other_settings() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/config.json");
        store(&path, "docker.io", "anna", "geheim").unwrap();
        let mut document: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        document["HttpHeaders"] = json!({ "x": "y" });
        std::fs::write(&path, document.to_string()).unwrap();

        store(&path, "reg:5000", "b", "p").unwrap();
        let document: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let auths = json!({ HUB_KEY: { "auth": "YW5uYTpnZWhlaW0=" }, "reg:5000": { "auth": "Yjpw" } });
        assert_eq!(document, json!({ "auths": auths, "HttpHeaders": { "x": "y" } }));
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);

        std::fs::write(&path, "[]").unwrap();
        assert!(store(&path, "x", "b", "p").is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "[]");
    }
}
