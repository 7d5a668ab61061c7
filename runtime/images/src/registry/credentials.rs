//! Finds the registry logins that `docker login` or `shoal login` has stored.
//!
//! A login is either in Docker's `config.json` or behind a `docker-credential-…` helper program. Passwords are never
//! logged or displayed. See credential stores and helpers under "docker login" in the Docker CLI documentation.

use std::{
    collections::BTreeMap,
    env, fmt, io,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;
use tokio::io::AsyncWriteExt;

/// Maximum size of `config.json`.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Timeout for a credential helper.
const HELPER_TIMEOUT: Duration = Duration::from_secs(10);
/// The user name that marks the secret as an identity token.
const TOKEN_USER: &str = "<token>";
/// The message that a helper prints if it has no login for a registry.
const NOT_FOUND: &str = "credentials not found in native keychain";
/// The key for Docker Hub in `config.json` and in credential helpers.
const HUB_URL: &str = "https://index.docker.io/v1/";

/// A user name with a password or access token.
///
/// If the user name is `<token>`, the password is an identity token, which a token service exchanges for access
/// tokens.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    pub username: String,
    pub password: String,
}

impl Login {
    /// Returns `true` if the password is an identity token.
    pub fn is_identity_token(&self) -> bool {
        self.username == TOKEN_USER
    }

    /// Creates a login from an identity token.
    #[must_use]
    pub fn identity_token(token: String) -> Self {
        Self { username: TOKEN_USER.to_owned(), password: token }
    }
}

impl fmt::Debug for Login {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("username", &self.username).finish_non_exhaustive()
    }
}

/// An error from looking up a login. No request was sent to the registry.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file exists but cannot be read.
    #[error("cannot read the registry logins in {}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file does not have the format that `docker login` writes.
    #[error("the registry logins in {} are malformed: {what}", path.display())]
    Malformed { path: PathBuf, what: String },
    /// The credential helper for this registry failed.
    #[error("the credential helper docker-credential-{helper} failed for {host}: {what}")]
    Helper { helper: String, host: String, what: String },
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ConfigFile {
    auths: BTreeMap<String, AuthEntry>,
    creds_store: Option<String>,
    cred_helpers: BTreeMap<String, String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct AuthEntry {
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperResponse {
    username: String,
    secret: String,
}

/// Returns the path of the current user's Docker `config.json`, which is in `$DOCKER_CONFIG` or `~/.docker`. If `HOME`
/// is unset, as in a systemd service, the home directory comes from the user database.
#[must_use]
pub fn logins_file() -> Option<PathBuf> {
    let docker = env::var_os("DOCKER_CONFIG").filter(|path| !path.is_empty()).map(PathBuf::from);
    let directory = docker.or_else(|| home_dir().map(|home| home.join(".docker")));
    directory.map(|directory| directory.join("config.json"))
}

fn home_dir() -> Option<PathBuf> {
    env::home_dir().filter(|home| !home.as_os_str().is_empty())
}

/// Returns the login for the registry at `host`, if any. A missing file contains no logins.
pub async fn find(path: &Path, host: &str) -> Result<Option<Login>, CredentialsError> {
    find_by(path, host, |helper| format!("docker-credential-{helper}").into()).await
}

/// Implements [`find`]. `program` maps a helper's name to its executable.
async fn find_by(
    path: &Path,
    host: &str,
    program: impl Fn(&str) -> PathBuf,
) -> Result<Option<Login>, CredentialsError> {
    let Some(file) = read(path).await? else { return Ok(None) };
    let helper = named(&file.cred_helpers, host).map(|(_, helper)| helper);
    if let Some(helper) = helper
        && let Some(login) = run_helper(helper, &program(helper), server_of(host)).await?
    {
        return Ok(Some(login));
    }

    let entry = named(&file.auths, host);
    let malformed = |what| CredentialsError::Malformed { path: path.to_owned(), what };
    if let Some(login) = entry.map(|(key, entry)| entry.login(key)).transpose().map_err(malformed)?.flatten() {
        return Ok(Some(login));
    }

    // The default store applies to all registries that have no helper of their own.
    let Some(store) = file.creds_store.as_ref().filter(|_| helper.is_none()) else { return Ok(None) };
    let server = entry.map_or(server_of(host), |(key, _)| key);
    match run_helper(store, &program(store), server).await {
        Err(error) if entry.is_none() => {
            // The file has no entry for this registry, and most images are public, so continue anonymously.
            tracing::warn!(%host, error = &error as &dyn std::error::Error, "continuing without a registry login");
            Ok(None)
        }
        found => found,
    }
}

async fn read(path: &Path) -> Result<Option<ConfigFile>, CredentialsError> {
    let at = |source| CredentialsError::Io { path: path.to_owned(), source };
    let bytes = match tokio::fs::metadata(path).await {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(error) => return Err(at(error)),
        Ok(metadata) if metadata.len() > FILE_BYTES_MAX => return Err(at(io::ErrorKind::FileTooLarge.into())),
        Ok(_) => tokio::fs::read(path).await.map_err(at)?,
    };

    let malformed = |error| CredentialsError::Malformed { path: path.to_owned(), what: describe_json_error(&error) };
    // Parse into a map first, because a derived deserializer would also accept an array.
    let map: serde_json::Map<_, _> = serde_json::from_slice(&bytes).map_err(malformed)?;
    ConfigFile::deserialize(map).map(Some).map_err(malformed)
}

/// Describes a JSON error without quoting the input. serde quotes a value of the wrong type, which may be a password.
fn describe_json_error(error: &serde_json::Error) -> String {
    if error.is_data() { "a JSON value is missing or has the wrong type".to_owned() } else { error.to_string() }
}

/// Returns the server name to pass to a credential helper.
fn server_of(host: &str) -> &str {
    if plain(host) == "docker.io" { HUB_URL } else { host }
}

/// Finds the entry for a host under any of the key formats that Docker has used.
fn named<'a, T>(entries: &'a BTreeMap<String, T>, host: &str) -> Option<(&'a str, &'a T)> {
    let wanted = plain(host);
    entries.iter().find(|(key, _)| plain(key) == wanted).map(|(key, entry)| (key.as_str(), entry))
}

/// Strips the scheme and path from a key. All of Docker Hub's host names become `docker.io`.
fn plain(key: &str) -> &str {
    let host = key.split_once("://").map_or(key, |(_, rest)| rest);
    match host.split('/').next().unwrap_or_default() {
        "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com" => "docker.io",
        host => host,
    }
}

impl AuthEntry {
    /// Returns the login, or `None` for the empty entry that `docker login` writes when it uses a credential store.
    fn login(&self, key: &str) -> Result<Option<Login>, String> {
        if let Some(token) = self.identitytoken.as_ref().filter(|token| !token.is_empty()) {
            return Ok(Some(Login::identity_token(token.clone())));
        }
        if let (Some(username), Some(password)) = (&self.username, &self.password) {
            return Ok(Some(Login { username: username.clone(), password: password.clone() }));
        }

        let Some(auth) = self.auth.as_ref().filter(|auth| !auth.is_empty()) else { return Ok(None) };
        let form = || format!("the entry {key:?} is not base64 of NAME:PASSWORD");
        let decoded = STANDARD.decode(auth.trim()).map_err(|_| form())?;
        let decoded = String::from_utf8(decoded).map_err(|_| form())?;
        let (username, password) = decoded.split_once(':').ok_or_else(form)?;
        Ok(Some(Login { username: username.to_owned(), password: password.trim_end_matches('\0').to_owned() }))
    }
}

/// Asks a credential helper for a login. Returns `None` if it has none for this server.
async fn run_helper(helper: &str, program: &Path, server: &str) -> Result<Option<Login>, CredentialsError> {
    let failed = |what: String| CredentialsError::Helper { helper: helper.to_owned(), host: server.to_owned(), what };
    let valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_' || byte == b'.';
    if helper.is_empty() || !helper.bytes().all(valid) {
        return Err(failed("its name is invalid".to_owned()));
    }

    let run = async {
        let mut command = tokio::process::Command::new(program);
        // Helpers keep their own files in the home directory.
        if let Some(home) = home_dir() {
            command.env("HOME", home);
        }
        let mut child = command
            .arg("get")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;

        if let Some(mut input) = child.stdin.take() {
            match input.write_all(server.as_bytes()).await {
                // Some helpers exit without reading their input. Their output is still valid.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
                written => written?,
            }
        }
        child.wait_with_output().await
    };
    let finished = tokio::time::timeout(HELPER_TIMEOUT, run).await.map_err(|_| failed("it timed out".to_owned()))?;
    let output = finished.map_err(|error| failed(error.to_string()))?;

    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stdout);
        let message = message.trim();
        return if message == NOT_FOUND { Ok(None) } else { Err(failed(message.chars().take(200).collect())) };
    }

    let response: HelperResponse =
        serde_json::from_slice(&output.stdout).map_err(|error| failed(describe_json_error(&error)))?;
    // Some helpers return an empty login instead of an error.
    let login = Login { username: response.username, password: response.secret };
    Ok(Some(login).filter(|login| !login.username.is_empty()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    async fn found(text: &str, host: &str) -> Result<Option<Login>, CredentialsError> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.json");
        std::fs::write(&path, text).unwrap();
        find(&path, host).await
    }

    #[tokio::test]
    async fn logins_are_found_under_all_key_formats() {
        // anna:geheim:mit:doppelpunkt
        let auth = "YW5uYTpnZWhlaW06bWl0OmRvcHBlbHB1bmt0";
        let file = format!(
            r#"{{"auths":{{"https://index.docker.io/v1/":{{"auth":"{auth}"}},"reg:5000":{{"username":"b","password":"p"}},"empty":{{}}}},"HttpHeaders":{{}}}}"#
        );

        let hub = found(&file, "registry-1.docker.io").await.unwrap().unwrap();
        assert_eq!((hub.username.as_str(), hub.password.as_str()), ("anna", "geheim:mit:doppelpunkt"));
        assert_eq!(found(&file, "reg:5000").await.unwrap().unwrap().username, "b");
        for host in ["reg:5001", "reg", "empty", "example.org"] {
            assert_eq!(found(&file, host).await.unwrap(), None, "{host}");
        }
        assert_eq!(find(Path::new("/nonexistent/config.json"), "x").await.unwrap(), None);
        assert!(!format!("{hub:?}").contains("geheim"));
    }

    /// `az acr login` writes a user name with an empty password, and a token.
    #[tokio::test]
    async fn identity_token_takes_precedence() {
        let file = r#"{"auths":{"x":{"auth":"YW5uYTo=","identitytoken":"a.b.c"}}}"#;
        let login = found(file, "x").await.unwrap().unwrap();
        assert!(login.is_identity_token() && login.password == "a.b.c");
        assert!(!format!("{login:?}").contains("a.b.c"));
    }

    /// A credential helper that knows `known.example.org` and Docker Hub.
    const HELPER: &str = r#"#!/bin/sh
        read server
        case $1:$server in
            get:known.example.org) echo '{"ServerURL":"x","Username":"AWS","Secret":"s"}';;
            get:https://index.docker.io/v1/) echo '{"ServerURL":"x","Username":"<token>","Secret":"t"}';;
            get:broken.example.org) echo "cannot open the keychain"; exit 1;;
            *) echo "credentials not found in native keychain"; exit 1;;
        esac"#;

    /// Installs a credential helper.
    fn install(script: &str, directory: &Path) {
        std::fs::write(directory.join("text"), script).unwrap();
        // Let another process create the file. If a concurrent test forked while this process had the file open for
        // writing, executing it would fail with ETXTBSY.
        let installed =
            std::process::Command::new("install").arg(directory.join("text")).arg(directory.join("helper")).status();
        assert!(installed.unwrap().success());
    }

    /// The helpers of cloud registries are configured with only `{"credsStore": "ecr-login"}`.
    #[tokio::test]
    async fn default_store_applies_to_all_registries() {
        let directory = tempfile::tempdir().unwrap();
        install(HELPER, directory.path());
        let path = directory.path().join("config.json");
        let find = async |text: &str, host: &str| {
            std::fs::write(&path, text).unwrap();
            let found = find_by(&path, host, |helper| directory.path().join(helper)).await;
            found.map(|login| login.map(|login| format!("{}:{}", login.username, login.password)))
        };

        let store = r#"{"credsStore":"helper"}"#;
        for (text, host, login) in [
            (store, "known.example.org", Some("AWS:s")),
            (store, "registry-1.docker.io", Some("<token>:t")),
            (store, "public.example.org", None),
            (store, "broken.example.org", None),
            (r#"{"credsStore":"missing"}"#, "known.example.org", None),
            (r#"{"credsStore":"helper","auths":{"public.example.org":{}}}"#, "public.example.org", None),
            (r#"{"credHelpers":{"known.example.org":"helper"}}"#, "known.example.org", Some("AWS:s")),
            (r#"{"credHelpers":{"public.example.org":"helper"}}"#, "public.example.org", None),
            // `shoal login` stores logins only in the file.
            (r#"{"credsStore":"missing","auths":{"x":{"auth":"YTpi"}}}"#, "x", Some("a:b")),
        ] {
            assert_eq!(find(text, host).await.unwrap().as_deref(), login, "{host} by {text}");
        }

        let broken = r#"{"credHelpers":{"broken.example.org":"helper"}}"#;
        let error = find(broken, "broken.example.org").await.unwrap_err().to_string();
        assert!(error.contains("cannot open the keychain"), "{error}");
    }

    #[tokio::test]
    async fn helper_may_ignore_its_input() {
        let directory = tempfile::tempdir().unwrap();
        install("#!/bin/sh\nexec <&-\necho '{\"Username\":\"a\",\"Secret\":\"b\"}'\n", directory.path());
        // The input is larger than a pipe, so the write cannot finish before the helper closes its end.
        let server = "x".repeat(1 << 20);
        let login = run_helper("helper", &directory.path().join("helper"), &server).await.unwrap().unwrap();
        assert_eq!((login.username.as_str(), login.password.as_str()), ("a", "b"));
    }

    #[tokio::test]
    async fn parse_errors_do_not_quote_passwords() {
        let error = found(r#"{"auths":{"x":"anna:geheim"}}"#, "x").await.unwrap_err();
        assert!(!error.to_string().contains("geheim"), "{error}");
    }

    #[tokio::test]
    async fn broken_files_and_helpers_are_errors() {
        for text in ["", "[]", r#"{"auths":{"x":{"auth":"!"}}}"#, r#"{"auths":{"x":{"auth":"YQ=="}}}"#] {
            assert_matches!(found(text, "x").await, Err(CredentialsError::Malformed { .. }), "{text}");
        }
        for helper in ["../../bin/sh", "does-not-exist", ""] {
            let text = format!(r#"{{"credHelpers":{{"x":"{helper}"}}}}"#);
            assert_matches!(found(&text, "x").await, Err(CredentialsError::Helper { .. }), "{text}");
        }
    }
}
