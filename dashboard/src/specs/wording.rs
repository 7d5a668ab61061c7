//! Translates the keys and values of Docker's JSON to the words that people use. Unknown keys are split into words.

use serde_json::Value;
use shoal_cluster::intent::model::service::network::split_port_name;

use crate::format;

/// The keys whose values are durations in nanoseconds.
const DURATIONS: [&str; 8] =
    ["Delay", "Interval", "Monitor", "StartInterval", "StartPeriod", "StopGracePeriod", "Timeout", "Window"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Section {
    General,
    Container,
    Environment,
    Files,
    Network,
    Resources,
    Placement,
    Health,
    Restarts,
    Updates,
    Rollbacks,
    Labels,
    ContainerLabels,
}

impl Section {
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::General => "General",
            Self::Container => "Container",
            Self::Environment => "Environment",
            Self::Files => "Files",
            Self::Network => "Network",
            Self::Resources => "Resources",
            Self::Placement => "Placement",
            Self::Health => "Health check",
            Self::Restarts => "Restarts",
            Self::Updates => "Updates",
            Self::Rollbacks => "Rollbacks",
            Self::Labels => "Labels",
            Self::ContainerLabels => "Container labels",
        }
    }
}

/// Returns the section of a key, and the start of the names of its settings.
pub(super) fn place(key: &str, default: Section) -> (Section, String) {
    let section = match key {
        "Mode" => Section::General,
        "Env" => Section::Environment,
        "Mounts" | "Secrets" | "Configs" => Section::Files,
        "EndpointSpec" | "Networks" => Section::Network,
        "Resources" => Section::Resources,
        "Placement" => Section::Placement,
        "Healthcheck" | "HealthCheck" => Section::Health,
        "RestartPolicy" => Section::Restarts,
        "UpdateConfig" => Section::Updates,
        "RollbackConfig" => Section::Rollbacks,
        "Labels" if default == Section::Container => Section::ContainerLabels,
        "Labels" => Section::Labels,
        _ => return (default, extend("", key)),
    };
    (section, String::new())
}

/// Appends the words for a key to the name of its parent.
pub(super) fn extend(parent: &str, key: &str) -> String {
    let split = split_words(key);
    let words = match key {
        "Replicated" | "ReplicatedJob" | "File" | "Privileges" | "SpreadDescriptor" | "VolumeOptions"
        | "BindOptions" | "TmpfsOptions" => return parent.to_owned(),
        "NanoCPUs" => return format!("CPU {}", parent.to_lowercase()),
        "MemoryBytes" => return format!("Memory {}", parent.to_lowercase()),
        "Pids" => return format!("Process {}", parent.to_lowercase()),
        "Args" => "arguments",
        "CapabilityAdd" => "added capabilities",
        "CapabilityDrop" => "dropped capabilities",
        "Command" => "entrypoint",
        "Dir" => "working directory",
        "DNSConfig" => "DNS",
        "DriverConfig" => "driver",
        "ForceUpdate" => "forced restarts",
        "Limits" => "limit",
        "MaxReplicas" => "max replicas per node",
        "Reservations" => "reservation",
        "SizeBytes" => "size",
        "TTY" => "terminal",
        _ => &split,
    };
    if !parent.is_empty() {
        return format!("{parent} {words}");
    }

    let mut letters = words.chars();
    letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).collect()
}

fn split_words(key: &str) -> String {
    let mut words = String::new();
    let mut is_in_word = false;
    for letter in key.chars() {
        if is_in_word && letter.is_ascii_uppercase() {
            words.push(' ');
        }
        is_in_word = letter.is_ascii_lowercase();
        words.push(letter.to_ascii_lowercase());
    }
    words
}

pub(super) fn value(key: &str, json: &Value) -> String {
    match (key, json, json.as_u64()) {
        ("MemoryBytes" | "SizeBytes", _, Some(bytes)) => format::bytes(bytes),
        ("NanoCPUs", _, Some(nano_cpus)) => format::cpus(nano_cpus),
        ("Mode", _, Some(mode)) => format!("{mode:04o}"),
        ("Parallelism", _, Some(0)) => "all at once".to_owned(),
        ("MaxFailureRatio", ..) => format::percent(json.as_f64().unwrap_or_default()),
        (_, _, Some(nanos)) if DURATIONS.contains(&key) => format::milliseconds(nanos as f64 / 1e6),
        ("Args" | "Command" | "Test", Value::Array(words), _) => words.iter().map(quoted).collect::<Vec<_>>().join(" "),
        (_, Value::Array(items), _) => items.iter().map(|item| value("", item)).collect::<Vec<_>>().join(", "),
        (_, Value::Bool(is_on), _) => if *is_on { "yes" } else { "no" }.to_owned(),
        (_, Value::String(text), _) => text.clone(),
        (_, Value::Null, _) => String::new(),
        _ => json.to_string(),
    }
}

fn quoted(word: &Value) -> String {
    let word = value("", word);
    if word.contains('\'') {
        format!("{word:?}")
    } else if word.is_empty() || word.contains(char::is_whitespace) {
        format!("'{word}'")
    } else {
        word
    }
}

/// Returns `true` for internal fields, and for values that mean "not set".
pub(super) fn is_minor(key: &str, json: &Value) -> bool {
    match key {
        "SecretID" | "ConfigID" | "ForceUpdate" | "Runtime" | "Isolation" => true,
        "Replicas" | "Parallelism" | "StopGracePeriod" => false,
        _ => json.as_f64() == Some(0.0) || json == false || json == "",
    }
}

/// Describes an item of the list `key` by a name and one line. The fields that these contain are removed from it.
pub(super) fn take_summary(key: &str, item: &mut Value) -> Option<(String, String)> {
    match key {
        "Secrets" => Some(take_file(item, "secret", "/SecretName", "/run/secrets/")),
        "Configs" => Some(take_file(item, "config", "/ConfigName", "/")),
        "Mounts" => {
            let access = if item["ReadOnly"].take() == true { ", read-only" } else { "" };
            let source = format!("{} {}", take(item, "/Type"), take(item, "/Source"));
            Some((take(item, "/Target"), format!("{}{access}", source.trim())))
        }
        "Ports" => {
            let target = take(item, "/TargetPort");
            let protocol = take(item, "/Protocol");
            let name = match item["PublishedPort"].take().as_u64() {
                None | Some(0) => format!("Any port for {target}/{protocol}"),
                Some(port) => format!("Port {port}/{protocol}"),
            };
            let stored = take(item, "/Name");
            let (own_name, address) = split_port_name(&stored);
            if !own_name.is_empty() {
                item["Name"] = own_name.into();
            }

            let address = address.map_or_default(|address| format!(", only on {address}"));
            Some((name, format!("{} to port {target}{address}", take(item, "/PublishMode"))))
        }
        "Networks" => Some((format!("Network {}", take(item, "/Target")), "attached".to_owned())),
        "Ulimits" => {
            let limits = format!("soft {}, hard {}", take(item, "/Soft"), take(item, "/Hard"));
            Some((format!("Ulimit {}", take(item, "/Name")), limits))
        }
        _ => None,
    }
}

fn take_file(item: &mut Value, kind: &str, name_pointer: &str, directory: &str) -> (String, String) {
    let target = take(item, "/File/Name");
    let path = if target.starts_with('/') { target } else { format!("{directory}{target}") };
    let owner = format!("{}:{}", take(item, "/File/UID"), take(item, "/File/GID"));
    (path, format!("{kind} {}, mode {}, owner {owner}", take(item, name_pointer), take(item, "/File/Mode")))
}

fn take(item: &mut Value, pointer: &str) -> String {
    let key = pointer.rsplit('/').next().unwrap_or_default();
    value(key, &item.pointer_mut(pointer).map_or_default(Value::take))
}
