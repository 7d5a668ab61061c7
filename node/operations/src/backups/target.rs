//! The credentials of a target, and the repositories below its location.
//!
//! The target's password opens every repository. The repository of a volume has a second password for the volume's
//! node, so a worker can read neither other volumes nor the cluster's secrets.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use shoal_api::backups::{AddTarget, CREDENTIALS_BYTES_MAX};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, Views, hash};
use tokio::time::timeout;

use super::restic::{Failure, Restic, password_in};
use super::turn::Turn;
use super::{stored, variables};
use crate::cluster::ClusterAccess;

/// The variables that would override the location or the password.
const RESERVED_PREFIXES: [&str; 3] = ["RESTIC_REPOSITORY", "RESTIC_PASSWORD", "RESTIC_KEY_HINT"];

pub(super) const NO_TARGET: &str = "there is no backup target: add one with `shoal backup target add NAME REPOSITORY`";

/// The time limit for opening a repository that may not be there.
const PROBE_MAX: Duration = Duration::from_secs(30);

/// A decrypted target. It is stored as JSON.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) name: ObjectName,
    root: Restic,
    /// The ID of the cluster's repository. Workers do not know it, so they cannot guess the password quickly.
    /// It is empty until that repository exists.
    salt: String,
}

/// The result of looking for the repository of the cluster's state.
pub(super) enum Connection {
    Opened,
    /// The location is known to have no repository.
    Empty,
    /// The location has no repository, or cannot be reached. restic does not always tell which.
    Unknown(anyhow::Error),
}

/// A repository that is ready for a schedule.
pub(super) struct Prepared {
    /// The credentials for the node that runs the backups.
    pub(super) credentials: Plain,
    pub(super) is_new: bool,
}

/// The output of `restic cat config`.
#[derive(Deserialize)]
pub(super) struct Config {
    id: String,
}

/// An entry in the output of `restic key list --json`.
#[derive(Deserialize)]
struct Key {
    id: String,
    current: bool,
}

impl Target {
    pub(super) fn parse(request: AddTarget) -> anyhow::Result<Self> {
        let AddTarget { name, repository, password, env, .. } = request;
        let texts = [&repository, &password].into_iter().chain(env.keys()).chain(env.values());
        ensure!(
            texts.map(String::len).sum::<usize>() <= CREDENTIALS_BYTES_MAX,
            "the repository, the password and the variables must not exceed {CREDENTIALS_BYTES_MAX} bytes in total"
        );
        ensure!(!password.is_empty(), "the password is empty");

        let is_remote = repository.split_once(':').is_some_and(|(kind, _)| kind != "local" && !kind.contains('/'));
        ensure!(
            is_remote || repository.trim_start_matches("local:").starts_with('/'),
            "the repository must be an absolute path, or a location such as s3:HOST/BUCKET, sftp:USER@HOST:/PATH or \
             rest:https://HOST/"
        );
        for name in env.keys() {
            ensure!(
                !name.contains('=') && !RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)),
                "the variable {name:?} cannot be set: pass the repository as an argument, and use --password-file"
            );
        }

        // A user may have swapped the arguments, so the error must not repeat the name.
        let name = ObjectName::new(&name).ok().context("a target's name may contain letters, digits, _, . and -")?;
        Ok(Self {
            name,
            root: Restic { location: repository, password, env, ..Restic::default() },
            salt: String::new(),
        })
    }

    /// Opens the repository of the cluster's state, and creates nothing. Fails if the password is wrong.
    ///
    /// If only one of the [`stored::earlier_credentials`] opens the repository, the target keeps those credentials.
    pub(super) async fn connect(&mut self, verbatim_env: BTreeMap<String, String>) -> anyhow::Result<Connection> {
        let repository = self.repository(None);
        let error = match open(&repository).await {
            Ok(Config { id }) => {
                self.salt = id;
                return Ok(Connection::Opened);
            }
            Err(error) => error.context(format!("cannot open {}", self.location())),
        };

        let failure = error.downcast_ref::<Failure>();
        let exists = failure.is_some() && is_found(&repository).await?;
        for root in stored::earlier_credentials(&self.root, verbatim_env) {
            let earlier = Self { root, ..self.clone() };
            if (exists || earlier.root.env != self.root.env)
                && let Ok(Config { id }) = open(&earlier.repository(None)).await
            {
                *self = Self { salt: id, ..earlier };
                return Ok(Connection::Opened);
            }
        }

        if exists {
            Err(error)
        } else if failure.is_some_and(|failure| self.is_path() || failure.is_missing_repository()) {
            Ok(Connection::Empty)
        } else {
            Ok(Connection::Unknown(error))
        }
    }

    /// Opens or creates the repository of the cluster's state.
    pub(super) async fn create(&mut self, _: &Turn) -> anyhow::Result<()> {
        let repository = self.repository(None);
        self.salt = match open(&repository).await {
            Ok(config) => config.id,
            Err(error) => {
                init(&repository, &error).await.with_context(|| format!("cannot open {}", self.location()))?.id
            }
        };
        Ok(())
    }

    /// Returns `true` if the repository of the cluster's state has ever been opened.
    pub(super) fn is_created(&self) -> bool {
        !self.salt.is_empty()
    }

    /// Returns `true` if the target has these credentials.
    pub(super) fn has_credentials_of(&self, other: &Self) -> bool {
        self.root.password == other.root.password && self.root.env == other.root.env
    }

    /// Returns the names of the variables that restic does not get.
    pub(super) fn ignored_variables(&self) -> impl Iterator<Item = &String> {
        self.root.env.keys().filter(|name| !variables::is_passed(name))
    }

    pub(super) fn has_quoted_password(&self) -> bool {
        stored::is_quoted(&self.root.password)
    }

    /// Fails unless the storage answers soon.
    pub(super) async fn probe(&self) -> anyhow::Result<()> {
        open(&self.repository(None)).await.map(drop)
    }

    /// Returns `true` if a repository does not exist.
    pub(super) async fn lacks(&self, repository: &Restic) -> bool {
        // Storage that is away looks the same, but also lacks the cluster's repository.
        matches!(is_found(repository).await, Ok(false)) && (!self.is_created() || self.probe().await.is_ok())
    }

    /// Returns the names of the targets in which `volume` has a schedule, or else of all targets.
    pub(super) fn names<'a>(views: &'a Views, volume: Option<&VolumeName>) -> Vec<&'a str> {
        let scheduled = views.backups.schedules.iter().filter(|schedule| schedule.spec.volume.as_ref() == volume);
        let names: Vec<&str> = scheduled.map(|schedule| schedule.spec.target.as_str()).collect();
        if names.is_empty() { views.backups.targets.iter().map(|target| target.name.as_str()).collect() } else { names }
    }

    /// Decrypts all targets.
    pub(super) fn all(cluster: &ClusterAccess, views: &Views) -> anyhow::Result<Vec<Self>> {
        let targets = views.backups.targets.iter();
        targets.map(|target| Self::select(cluster, views, Some(target.name.as_str()), None)).collect()
    }

    /// Decrypts a target. Without a name, it selects the only target that can have backups of `volume`.
    pub(super) fn select(
        cluster: &ClusterAccess,
        views: &Views,
        name: Option<&str>,
        volume: Option<&VolumeName>,
    ) -> anyhow::Result<Self> {
        let names = Self::names(views, volume);
        let name = match (name, names.as_slice()) {
            (Some(name), _) | (None, &[name]) => name,
            (None, []) => bail!(NO_TARGET),
            (None, _) => bail!("there are several backup targets ({}): choose one with --target", names.join(", ")),
        };
        let stored = views.backups.targets.get(name);
        let stored = stored.context("there is no such backup target: run `shoal backup target ls` to list them")?;
        let plain = cluster.unwrap(views, &stored.credentials);
        let plain = plain.with_context(|| format!("this manager has no key for target {name} yet: try again"))?;
        Ok(serde_json::from_slice(&plain.0)?)
    }

    /// Returns the command that stores this target.
    pub(super) fn write(&self) -> anyhow::Result<Command> {
        let credentials = Plain(serde_json::to_vec(self)?);
        let name = self.name.clone();
        Ok(Command::Backup(BackupCommand::WriteTarget { name, location: self.location(), credentials }))
    }

    /// Returns `true` if both targets lead to the same repositories, perhaps through different addresses.
    pub(super) fn is_same_storage(&self, other: &Self) -> bool {
        if self.is_created() { self.salt == other.salt } else { self.location() == other.location() }
    }

    /// Returns the location without its credentials.
    pub(super) fn location(&self) -> String {
        let location = &self.root.location;
        if let Some((remote, _)) = location.strip_prefix("rclone:").and_then(|rest| rest.split_once(',')) {
            return format!("rclone:{remote},***");
        }
        password_in(location).map_or_else(|| location.clone(), |word| location.replace(&format!(":{word}@"), ":***@"))
    }

    pub(super) fn is_path(&self) -> bool {
        self.root.location.trim_start_matches("local:").starts_with('/')
    }

    /// Returns the repository of a volume or of the cluster's state, with the target's password.
    pub(super) fn repository(&self, volume: Option<&VolumeName>) -> Restic {
        let folder = volume.map_or_else(|| "cluster".to_owned(), |name| format!("volume-{name}"));
        let root = &self.root.location;
        let separator = match root.strip_prefix("b2:") {
            Some(bucket) if !bucket.contains(':') => ":",
            _ if root.ends_with(['/', ':']) => "",
            _ => "/",
        };
        Restic { location: format!("{root}{separator}{folder}"), ..self.root.clone() }
    }

    /// Prepares a repository for scheduled backups. The first schedule of a target also creates the target's storage.
    pub(super) async fn prepare(
        &mut self,
        cluster: &ClusterAccess,
        volume: Option<&VolumeName>,
        turn: &Turn,
    ) -> anyhow::Result<Prepared> {
        if !self.is_created() {
            self.create(turn).await?;
            cluster.apply(self.write()?).await?;
        }

        let shared = self.repository(volume);
        let Some(name) = volume else {
            return Ok(Prepared { credentials: Plain(serde_json::to_vec(&shared)?), is_new: false });
        };

        let not_opened = open(&shared).await.err();
        if let Some(error) = &not_opened {
            // An empty mount point must not get a repository.
            self.probe().await.with_context(|| format!("cannot open {}: is its storage there?", self.location()))?;
            init(&shared, error).await.with_context(|| format!("cannot open the repository of volume {name}"))?;
        }

        // The password is derived, because a random one would add a key each time, and restic tries at most 20 keys.
        let inputs = [self.salt.as_bytes(), shared.password.as_bytes(), name.as_str().as_bytes()];
        let mut own = Restic { password: HEXLOWER.encode(&hash::digest("backup-password", &inputs)), ..shared.clone() };
        let is_new = not_opened.is_some();
        if is_new || open(&own).await.is_err() {
            shared.run(&["key", "add", "--new-password-file", "/dev/stdin"], own.password.as_bytes()).await?;
        }

        // The ID of the key only saves time, and older versions of restic cannot list keys in a locked repository.
        own.key = current_key(&own).await.ok();
        Ok(Prepared { credentials: Plain(serde_json::to_vec(&own)?), is_new })
    }
}

pub(super) async fn open(restic: &Restic) -> anyhow::Result<Config> {
    soon(restic.query(&["cat", "config"])).await
}

async fn is_found(restic: &Restic) -> anyhow::Result<bool> {
    soon(restic.is_found()).await
}

/// Newer versions of restic keep trying for many minutes if the storage or its bucket is missing.
async fn soon<T>(question: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let answer = timeout(PROBE_MAX, question).await;
    answer.with_context(|| format!("the storage has not answered within {} s", PROBE_MAX.as_secs()))?
}

/// Creates a repository that could not be opened. restic never initialises an existing repository again.
async fn init(restic: &Restic, not_opened: &anyhow::Error) -> anyhow::Result<Config> {
    if let Err(not_created) = restic.run(&["init"], &[]).await {
        bail!("{not_opened}\nA new repository cannot be created there either: {not_created}");
    }
    open(restic).await
}

async fn current_key(restic: &Restic) -> anyhow::Result<String> {
    let keys: Vec<Key> = restic.query(&["key", "list"]).await?;
    keys.into_iter().find(|key| key.current).map(|key| key.id).context("restic has not listed the key in use")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(repository: &str) -> AddTarget {
        AddTarget { name: "a".into(), repository: repository.into(), password: "b".into(), ..AddTarget::default() }
    }

    #[test]
    fn repositories_are_below_the_location() {
        for (location, expected) in [
            ("/mnt/backups", "/mnt/backups/cluster"),
            ("rest:https://host/", "rest:https://host/cluster"),
            ("b2:bucket", "b2:bucket:cluster"),
            ("b2:bucket:shop", "b2:bucket:shop/cluster"),
            ("sftp:me@host:", "sftp:me@host:cluster"),
        ] {
            assert_eq!(Target::parse(request(location)).unwrap().repository(None).location, expected);
        }
    }

    #[test]
    fn shown_location_has_no_password() {
        assert_eq!(Target::parse(request("rest:http://me:pw@host/")).unwrap().location(), "rest:http://me:***@host/");
        assert_eq!(Target::parse(request("rclone::ftp,pass=pw:a")).unwrap().location(), "rclone::ftp,***");
    }

    #[test]
    fn ambiguous_targets_are_rejected() {
        let env = [("RESTIC_PASSWORD_FILE".to_owned(), "/a".to_owned())].into();
        for request in [request("backups"), request("local:backups"), request(""), AddTarget { env, ..request("/a") }] {
            assert!(Target::parse(request).is_err());
        }
    }
}
