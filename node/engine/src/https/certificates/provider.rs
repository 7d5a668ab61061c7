//! Adds and removes TXT records through a program on the host: `nsupdate` for RFC 2136, and Lexicon for all other
//! DNS providers.
//!
//! Credentials never appear in arguments. They are also removed from error messages, which every node can read.

use std::collections::BTreeMap;
use std::process::{Output, Stdio};
use std::time::Duration;
use std::{env, io};

use shoal_cluster::intent::model::certificates::zones::TxtRecord;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

const RFC_2136: &str = "rfc2136";
const RFC_2136_REQUIRED: [&str; 3] = ["SERVER", "TSIG_KEY", "TSIG_SECRET"];
const RFC_2136_OPTIONAL: [&str; 3] = ["PORT", "TSIG_ALGORITHM", "TTL"];
const NAME_BYTES_MAX: usize = 32;
const OPTIONS_BYTES_MAX: usize = 16 * 1024;
const TIMEOUT: Duration = Duration::from_mins(1);
/// Shorter values are not credentials, and hiding them would garble a message.
const HIDDEN_BYTES_MIN: usize = 6;
/// The only variables that the programs get from the daemon.
const INHERITED: [&str; 7] = ["PATH", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"];

#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    #[error("unknown DNS provider: use {RFC_2136}, or a provider that `lexicon --help` lists")]
    Unknown,
    #[error("the secret must be text of at most {OPTIONS_BYTES_MAX} bytes")]
    NotText,
    #[error("line {0} of the secret must have the form OPTION=VALUE, such as AUTH_TOKEN=abc")]
    Line(usize),
    #[error(
        "the secret for {RFC_2136} needs SERVER, TSIG_KEY and TSIG_SECRET, and may have PORT, TSIG_ALGORITHM and TTL, \
         each without spaces or quotes"
    )]
    Rfc2136Options,
    #[error("{program} is not installed: install the package {package} on every manager")]
    NotInstalled { program: &'static str, package: &'static str },
    #[error("{program} failed: {reason}")]
    Failed { program: &'static str, reason: String },
}

/// Both changes affect only one value, because a domain and its wildcard share the name of their records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Add,
    Remove,
}

/// A DNS provider with the options from its secret.
pub struct Provider {
    name: String,
    options: BTreeMap<String, String>,
}

impl Provider {
    pub fn parse(name: &str, secret: &[u8]) -> Result<Self, ProviderError> {
        if !is_word(name, b"_") || name.len() > NAME_BYTES_MAX {
            return Err(ProviderError::Unknown);
        }

        let options = parse_options(secret)?;
        if name == RFC_2136 {
            let is_complete = RFC_2136_REQUIRED.iter().all(|key| options.contains_key(*key));
            let is_known =
                options.keys().all(|key| RFC_2136_REQUIRED.iter().chain(&RFC_2136_OPTIONAL).any(|it| it == key));
            if !is_complete || !is_known || !options.values().all(|value| is_word(value, b"-_.:+/=")) {
                return Err(ProviderError::Rfc2136Options);
            }
        }
        Ok(Self { name: name.to_owned(), options })
    }

    /// Checks that this host has a program for the provider. It does not contact the provider.
    pub async fn check_installed(&self) -> Result<(), ProviderError> {
        if self.name == RFC_2136 {
            return self.run(self.command().arg("-V"), "").await.map(drop);
        }

        let output = self.run(self.command().args([self.name.as_str(), "--help"]), "").await?;
        match output.status.code() {
            Some(0) => Ok(()),
            Some(2) => Err(ProviderError::Unknown),
            _ => Err(self.failure_of(&output)),
        }
    }

    pub(super) async fn apply(&self, change: Change, record: &TxtRecord) -> Result<(), ProviderError> {
        let output = if self.name == RFC_2136 {
            self.run(self.command().args(["-v", "-t", "20"]), &self.update_script(change, record)).await?
        } else {
            self.run(&mut self.lexicon(change, record), "").await?
        };

        if !output.status.success() {
            return Err(self.failure_of(&output));
        }
        // Some of Lexicon's providers report a failure only in the result. For a removal, it can mean "not found".
        if change == Change::Add && output.stdout.trim_ascii_end().ends_with(b"false") {
            return Err(self.failure("the provider rejected the record"));
        }
        Ok(())
    }

    fn update_script(&self, change: Change, record: &TxtRecord) -> String {
        let [server, key, secret] = RFC_2136_REQUIRED.map(|key| self.option(key, ""));
        let port = self.option("PORT", "53");
        let algorithm = self.option("TSIG_ALGORITHM", "hmac-sha256");

        let TxtRecord { name, value, zone, .. } = record;
        let update = match change {
            Change::Add => format!("add {name}. {}", self.option("TTL", "60")),
            Change::Remove => format!("delete {name}."),
        };
        format!(
            "server {server} {port}\nkey {algorithm}:{key} {secret}\nzone {zone}.\nupdate {update} TXT {value}\nsend\n"
        )
    }

    fn lexicon(&self, change: Change, record: &TxtRecord) -> Command {
        let TxtRecord { name, value, zone, .. } = record;
        let action = if change == Change::Add { "create" } else { "delete" };

        let mut command = self.command();
        command.arg(format!("--delegated={zone}")).args([self.name.as_str(), action, zone.as_str(), "TXT"]);
        command.args([format!("--name={name}."), format!("--content={value}")]).arg("--output=JSON");
        // Several providers reject a lower TTL.
        command.arg(format!("--ttl={}", self.option("TTL", "600")));
        // An empty path turns off the cache in the home directory.
        command.env("TLDEXTRACT_CACHE_PATH", "");
        for (key, value) in &self.options {
            command.env(format!("LEXICON_{}_{key}", self.name.to_ascii_uppercase()), value);
        }
        command
    }

    fn option<'a>(&'a self, key: &str, default: &'a str) -> &'a str {
        self.options.get(key).map_or(default, String::as_str)
    }

    fn program(&self) -> &'static str {
        if self.name == RFC_2136 { "nsupdate" } else { "lexicon" }
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.program());
        command.env_clear().envs(INHERITED.iter().filter_map(|key| Some((key, env::var_os(key)?))));
        command.current_dir("/").kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    async fn run(&self, command: &mut Command, input: &str) -> Result<Output, ProviderError> {
        match timeout(TIMEOUT, run_with_input(command, input)).await {
            Ok(Ok(output)) => Ok(output),
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                let package = if self.name == RFC_2136 { "bind9-dnsutils" } else { "lexicon" };
                Err(ProviderError::NotInstalled { program: self.program(), package })
            }
            Ok(Err(error)) => Err(self.failure(&error.to_string())),
            Err(_) => Err(self.failure("it did not finish in time")),
        }
    }

    /// Both programs print the reason last.
    fn failure_of(&self, output: &Output) -> ProviderError {
        let printed = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).join("\n");
        self.failure(printed.trim_end().lines().next_back().unwrap_or(&output.status.to_string()))
    }

    fn failure(&self, reason: &str) -> ProviderError {
        let mut values: Vec<&String> = self.options.values().collect();
        values.sort_by_key(|value| std::cmp::Reverse(value.len()));

        let mut reason = reason.to_owned();
        for value in values.into_iter().filter(|value| value.len() >= HIDDEN_BYTES_MIN) {
            reason = reason.replace(value, "***");
        }

        // The query of a URL can contain credentials in another encoding.
        let words: Vec<&str> = reason.split(' ').filter_map(|word| word.split('?').next()).collect();
        ProviderError::Failed { program: self.program(), reason: words.join(" ") }
    }
}

async fn run_with_input(command: &mut Command, input: &str) -> io::Result<Output> {
    let mut child = command.spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).await?;
    }
    child.wait_with_output().await
}

fn parse_options(secret: &[u8]) -> Result<BTreeMap<String, String>, ProviderError> {
    let text = str::from_utf8(secret).map_err(|_| ProviderError::NotText)?;
    if text.len() > OPTIONS_BYTES_MAX {
        return Err(ProviderError::NotText);
    }

    let mut options = BTreeMap::new();
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        // A bare token in base64 can end with equals signs.
        let (key, value) = line.split_once('=').unwrap_or_default();
        if !is_word(key, b"_") || value.trim_matches('=').is_empty() || value.contains(char::is_control) {
            return Err(ProviderError::Line(index + 1));
        }
        options.insert(key.to_ascii_uppercase(), value.to_owned());
    }
    Ok(options)
}

fn is_word(text: &str, punctuation: &[u8]) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_providers_and_options() {
        let complete = "# Knot\r\nSERVER=::1\r\nTSIG_KEY=k\r\n\r\nTSIG_SECRET=YQ==\r\n";
        assert!(Provider::parse(RFC_2136, complete.as_bytes()).is_ok());
        for extra in ["PORT=53 54", "PORT=53\rsend", "PROT=53"] {
            assert!(Provider::parse(RFC_2136, format!("{complete}{extra}").as_bytes()).is_err(), "{extra}");
        }

        for (name, secret) in [(RFC_2136, "SERVER=::1"), ("--help", "A=b"), ("ovh", "token"), ("ovh", "YQ==")] {
            assert!(Provider::parse(name, secret.as_bytes()).is_err(), "{name} {secret}");
        }
    }

    #[test]
    fn errors_contain_no_credentials() {
        let provider = Provider::parse("ovh", b"A=operator\nB=operator+1").unwrap();
        let error = provider.failure("operator+1 is wrong for https://dns.test/add?key=operator%2B1 (403)");
        assert_eq!(error.to_string(), "lexicon failed: *** is wrong for https://dns.test/add (403)");
    }
}
