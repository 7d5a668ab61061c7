//! Decides what one path of the project becomes in the cluster. No choice may move a service off its data.

use std::collections::BTreeSet;
use std::path::Path;

use shoal_cluster::reports::host_paths::PathState;

use super::local::{Contents, Local};

/// The directories in which images expect settings, scripts and static pages. Files often mount these without `:ro`,
/// although nothing writes to them.
const SETTINGS_FOLDERS: [&str; 5] =
    ["/etc", "/usr/local/etc", "/usr/share/nginx", "/docker-entrypoint-initdb.d", "/docker-entrypoint.d"];
/// The extensions of the files that are settings or scripts wherever they are mounted.
const SETTINGS_EXTENSIONS: [&str; 10] = ["cfg", "cnf", "conf", "ini", "properties", "py", "sh", "toml", "yaml", "yml"];

/// What a deployed service has in place of the path.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Deployed {
    /// The same path, in the copy of the project from which it was deployed.
    Bind(String),
    /// Like `Bind`, but the service could write to the path, and the files now say that it only reads it.
    WrittenBind(String),
    Sent,
    /// Another volume or host path, to which the service writes.
    OtherData {
        service: String,
        source: String,
    },
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) deployed: Vec<Deployed>,
    /// Whether the path's volume exists, or a deployed service mounts it.
    pub(super) has_volume: bool,
    /// The host path at which a removed service of the stack has left this path's data.
    pub(super) left_behind: Option<String>,
    /// Whether a service of another stack writes to the same host path.
    pub(super) is_taken: bool,
    /// The targets of the mounts that are not read-only.
    pub(super) written_targets: Vec<String>,
    pub(super) local: Local,
    /// What the node that runs the command has at the same absolute path.
    pub(super) on_node: Option<PathState>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Send(Contents),
    Volume,
    /// A bind mount of this host path.
    Bind(String),
    /// A bind mount of the path as the files have it.
    Unchanged,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Missing,
    Unsendable(String),
    /// The path has files, and a service may write to them.
    MayBeData,
    /// The deployed services have the path from different copies of the project.
    SeveralPlaces(BTreeSet<String>),
    LeavesData {
        service: String,
        source: String,
    },
}

pub(super) fn decide(facts: Facts) -> Result<Choice, Refusal> {
    let Facts { deployed, has_volume, left_behind, is_taken, written_targets, local, on_node } = facts;
    let is_written = !written_targets.is_empty();
    let is_file = matches!(local, Local::Found(Contents::File(_)));
    let is_in_settings_folder = written_targets.iter().all(|target| is_in_settings_folder(target));
    // A directory such as /etc/letsencrypt can hold data, so this is certain only for a single file.
    let has_no_data = !is_written || (is_file && is_in_settings_folder);
    // An empty directory is only a place for data, and a volume is a better one.
    let is_on_node = on_node.is_some_and(|state| state != PathState::Empty || matches!(local, Local::Unsendable(_)));

    // The data comes first, wherever the project is now.
    let mut is_sent = false;
    let mut binds = BTreeSet::new();
    for earlier in deployed {
        match earlier {
            Deployed::WrittenBind(_) if is_file && !is_written => {}
            Deployed::Bind(source) | Deployed::WrittenBind(source) => drop(binds.insert(source)),
            Deployed::Sent => is_sent = true,
            Deployed::OtherData { service, source } => return Err(Refusal::LeavesData { service, source }),
        }
    }
    if !has_no_data && binds.len() > 1 {
        return Err(Refusal::SeveralPlaces(binds));
    }
    if let Some(source) = binds.pop_first() {
        // Each release can have its own copy of the project on the server.
        return Ok(if is_on_node && has_no_data { Choice::Unchanged } else { Choice::Bind(source) });
    }
    if has_volume && !is_file {
        return Ok(Choice::Volume);
    }
    if let Some(source) = left_behind.filter(|_| !has_no_data && !is_sent) {
        return Ok(Choice::Bind(source));
    }

    let is_for_settings =
        is_in_settings_folder || (is_file && written_targets.iter().all(|it| has_settings_extension(it)));
    // Compose would create a directory for a file that is missing, which never helps.
    let names_file =
        written_targets.iter().any(|it| Path::new(it).extension().is_some_and(|extension| extension != "d"));
    match local {
        Local::Found(contents) if is_sent || (has_no_data && !contents.is_empty()) => Ok(Choice::Send(contents)),
        // A second stack in the same directory must not write to the data of the first.
        _ if is_taken && !is_file && !is_sent && !is_for_settings => Ok(Choice::Volume),
        _ if is_on_node && !is_sent && !is_taken => Ok(Choice::Unchanged),
        Local::Missing if is_written && !is_sent && !names_file => Ok(Choice::Volume),
        Local::Missing => Err(Refusal::Missing),
        Local::Found(contents) if is_written && contents.is_empty() => Ok(Choice::Volume),
        Local::Found(contents) if is_for_settings => Ok(Choice::Send(contents)),
        Local::Found(_) => Err(Refusal::MayBeData),
        Local::Unsendable(reason) => Err(Refusal::Unsendable(reason)),
    }
}

fn is_in_settings_folder(target: &str) -> bool {
    SETTINGS_FOLDERS.iter().any(|folder| Path::new(target).starts_with(folder))
}

fn has_settings_extension(target: &str) -> bool {
    Path::new(target).extension().is_some_and(|found| SETTINGS_EXTENSIONS.iter().any(|known| found == *known))
}

impl Refusal {
    pub(super) fn message(&self, path: &str) -> String {
        match self {
            Self::Missing => format!("{path} does not exist: create it, or remove its mount"),
            Self::Unsendable(reason) => format!(
                "cannot send {path} to the cluster, because {reason}. Copy it into the image instead. If it is data, \
                 mount a named volume, and fill it with `shoal volume import`"
            ),
            Self::MayBeData => format!(
                "{path} has files, and a service may write to them. If it only reads them, add `:ro` to the mount. If \
                 they are data, mount a named volume instead, and fill it with `shoal volume import`"
            ),
            Self::SeveralPlaces(sources) => format!(
                "the services have {path} in different places ({}): write the absolute path for each service",
                Vec::from_iter(sources.iter().map(String::as_str)).join(", ")
            ),
            Self::LeavesData { service, source } => format!(
                "{service} keeps its data in {source}, and would start without it in {path}: mount that again, or \
                 remove the service with `shoal service rm {service}` to start without the data"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::local::File;
    use super::*;

    fn file(bytes: &[u8]) -> Contents {
        Contents::File(File { bytes: bytes.to_vec(), is_executable: false })
    }

    fn folder(files: usize) -> Contents {
        let file = |number: usize| (number.to_string(), File { bytes: vec![1], is_executable: false });
        Contents::Folder((0..files).map(file).collect())
    }

    fn facts(local: Local, written_target: Option<&str>) -> Facts {
        Facts { local, written_targets: written_target.into_iter().map(str::to_owned).collect(), ..Facts::default() }
    }

    #[test]
    fn new_path_is_sent_or_becomes_a_volume() {
        let large = || Local::Unsendable("it is large".to_owned());
        for (local, written_target, expected) in [
            (Local::Found(folder(2)), None, Ok(Choice::Send(folder(2)))),
            (Local::Found(folder(0)), None, Ok(Choice::Send(folder(0)))),
            (Local::Found(folder(2)), Some("/etc/nginx/conf.d"), Ok(Choice::Send(folder(2)))),
            (Local::Found(file(b"a = 1")), Some("/app/settings.ini"), Ok(Choice::Send(file(b"a = 1")))),
            (Local::Found(file(b"{}")), Some("/app/db.json"), Err(Refusal::MayBeData)),
            (Local::Found(folder(2)), Some("/usr/share/elasticsearch/data"), Err(Refusal::MayBeData)),
            (Local::Missing, Some("/etc/nginx/nginx.conf"), Err(Refusal::Missing)),
            (Local::Found(folder(2)), Some("/data"), Err(Refusal::MayBeData)),
            (Local::Found(folder(0)), Some("/data"), Ok(Choice::Volume)),
            (Local::Missing, Some("/data"), Ok(Choice::Volume)),
            (Local::Missing, None, Err(Refusal::Missing)),
            (large(), None, Err(Refusal::Unsendable("it is large".to_owned()))),
        ] {
            assert_eq!(decide(facts(local, written_target)), expected, "{written_target:?}");
        }
    }

    #[test]
    fn data_on_the_node_is_used_and_settings_are_still_sent() {
        for (state, local, written_target, expected) in [
            (PathState::Filled, Local::Found(folder(2)), Some("/data"), Choice::Unchanged),
            (PathState::Filled, Local::Missing, Some("/data"), Choice::Unchanged),
            (PathState::Filled, Local::Found(folder(2)), Some("/etc/letsencrypt"), Choice::Unchanged),
            (PathState::Filled, Local::Found(file(b"a")), Some("/etc/a.conf"), Choice::Send(file(b"a"))),
            (PathState::Empty, Local::Found(folder(0)), Some("/data"), Choice::Volume),
            (PathState::Empty, Local::Unsendable("it is empty".to_owned()), Some("/acme.json"), Choice::Unchanged),
            (PathState::Filled, Local::Found(folder(2)), None, Choice::Send(folder(2))),
        ] {
            assert_eq!(decide(Facts { on_node: Some(state), ..facts(local, written_target) }), Ok(expected));
        }
    }

    #[test]
    fn written_path_keeps_its_data_whatever_the_machines_have() {
        let locals =
            || [Local::Missing, Local::Found(folder(0)), Local::Found(folder(2)), Local::Unsendable(String::new())];
        for on_node in [None, Some(PathState::Empty), Some(PathState::Filled)] {
            let written = |local| Facts { on_node, ..facts(local, Some("/data")) };
            for local in locals() {
                assert_eq!(decide(Facts { has_volume: true, ..written(local) }), Ok(Choice::Volume));
            }
            for local in locals() {
                let deployed = vec![Deployed::Bind("/srv/data".to_owned())];
                assert_eq!(decide(Facts { deployed, ..written(local) }), Ok(Choice::Bind("/srv/data".to_owned())));
            }
            for local in locals() {
                let left_behind = Some("/srv/data".to_owned());
                assert_eq!(decide(Facts { left_behind, ..written(local) }), Ok(Choice::Bind("/srv/data".to_owned())));
            }
            for local in locals() {
                assert_eq!(decide(Facts { is_taken: true, ..written(local) }), Ok(Choice::Volume));
            }
            for local in locals() {
                let deployed = vec![Deployed::OtherData { service: "db".to_owned(), source: "old".to_owned() }];
                std::assert_matches!(decide(Facts { deployed, ..written(local) }), Err(Refusal::LeavesData { .. }));
            }
        }
    }

    #[test]
    fn bind_mount_of_one_service_does_not_decide_for_another() {
        let bind = |source: &str| Deployed::Bind(source.to_owned());
        let other = Deployed::OtherData { service: "db".to_owned(), source: "old".to_owned() };
        for deployed in [vec![bind("/a/data"), bind("/b/data")], vec![bind("/a/data"), other]] {
            assert!(decide(Facts { deployed, ..facts(Local::Missing, Some("/data")) }).is_err());
        }
    }

    #[test]
    fn sent_path_never_becomes_an_empty_volume() {
        let facts = Facts { deployed: vec![Deployed::Sent], ..facts(Local::Missing, Some("/etc/app.conf")) };
        assert_eq!(decide(facts), Err(Refusal::Missing));
    }
}
