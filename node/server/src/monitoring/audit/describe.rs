//! Decides which requests are recorded, and names their actions and targets as the command line does.
//!
//! Every request with a method other than GET and HEAD is recorded unless it is listed here as harmless. A new
//! endpoint is therefore recorded without a change to this file.

use axum::extract::Query;
use axum::http::{Method, Uri};
use percent_encoding::percent_decode_str;
use shoal_cluster::intent::model::object::Objects;
use shoal_cluster::view::TaskView;
use shoal_cluster::{ObjectId, Views};

use crate::engine::ContainerAccess;
use crate::engine::containers::{Target, exec_target};
use crate::lookup;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Described {
    pub(super) action: String,
    pub(super) target: String,
}

/// Describes a request whose path has no version prefix. Returns `None` if the request is not recorded.
pub(super) fn describe(node: &ContainerAccess, method: &Method, uri: &Uri) -> Option<Described> {
    let path = uri.path().strip_prefix("/shoal/").unwrap_or(uri.path().trim_start_matches('/'));
    let (collection, rest) = path.split_once('/').unwrap_or((path, ""));
    let rest = rest.strip_suffix("/ws").filter(|rest| rest.ends_with("/attach")).unwrap_or(rest);
    let (id, last) = match rest.rsplit_once('/') {
        _ if method == Method::DELETE => (rest, ""),
        Some(parts) => parts,
        None if is_verb(collection, rest) => ("", rest),
        None => (rest, ""),
    };

    let is_recorded = match *method {
        Method::GET => {
            matches!(
                (collection, last),
                (_, "logs" | "archive" | "export" | "attach" | "unlockkey") | ("images", "get") | ("join", _)
            )
        }
        Method::HEAD => false,
        _ if collection == "preview" || matches!((collection, last), ("stacks", "validate" | "history")) => false,
        _ => !matches!(last, "wait" | "resize") && !matches!(path, "blobs" | "progress" | "validate"),
    };
    if !is_recorded {
        return None;
    }

    let query: Vec<(String, String)> = Query::try_from_uri(uri).map_or_default(|Query(pairs)| pairs);
    let parameter =
        |name: &str| query.iter().rfind(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value);
    if collection == "backups" {
        return Some(describe_backup(method, rest, parameter("volume")));
    }
    if collection == "acme" && !rest.is_empty() {
        return Some(describe_zone(rest));
    }

    let noun = match collection {
        "join" => "join-token",
        "certificates" | "acme" => "cert",
        "plugins" | "services" | "nodes" | "tasks" | "networks" | "secrets" | "configs" | "volumes" | "images"
        | "containers" | "alerts" | "stacks" => collection.trim_end_matches('s'),
        _ => collection,
    };
    let verb = match (method.as_str(), collection, last) {
        ("DELETE", "dashboard", _) => "sign-out",
        ("DELETE", ..) => "rm",
        (_, "services", "update") if parameter("rollback").is_some_and(|to| to != "none") => "rollback",
        (_, "images", "create") if parameter("fromSrc").is_some() => "import",
        (_, "images", "create") => "pull",
        (_, "images", "get") => "save",
        ("GET", "containers", "archive") => "cp from",
        (_, "containers", "archive") => "cp to",
        ("GET", _, "archive") => "export",
        (_, _, "archive") => "import",
        (_, "volumes", "relocation") => "move",
        (_, "volumes", "") => "place",
        (_, "stacks", "volumes") => "place-volumes",
        (_, "secrets" | "configs", "") => "update",
        (_, "alerts" | "access", "") => "add",
        (_, "dashboard", "") => "link",
        (_, "doctor", "") => "fix",
        (_, "acme", "") => "config",
        (_, "ca", "") => "rotate",
        ("GET", "join", _) => "show",
        (_, "join", _) => "create",
        _ => last,
    };

    let target = match ["fromImage", "names", "repo", "t"].into_iter().find_map(parameter) {
        Some(image) if id.is_empty() => match parameter("tag") {
            Some(tag) => format!("{image}{}{tag}", if tag.contains(':') { '@' } else { ':' }),
            None => image.clone(),
        },
        _ => name_of(node, collection, &percent_decode_str(id).decode_utf8_lossy()),
    };
    Some(Described { action: format!("{noun} {verb}").trim_end().to_owned(), target })
}

fn describe_zone(path: &str) -> Described {
    let (verb, target) = match path.split_once('/').unwrap_or((path, "")) {
        ("zones", "") => ("zone add", ""),
        ("zones", name) => ("zone rm", name),
        (other, _) => (other, ""),
    };
    Described { action: format!("cert {verb}"), target: target.to_owned() }
}

fn describe_backup(method: &Method, path: &str, volume: Option<&String>) -> Described {
    let subject = volume.map_or("(cluster)", String::as_str);
    let (verb, target) = match path.split_once('/').unwrap_or((path, "")) {
        ("targets", "") => ("target add", ""),
        // A user may give the location of a target instead of its name, and a location can contain a password.
        ("targets", name) => ("target rm", if name.contains([':', '%']) { "(invalid name)" } else { name }),
        ("schedules", _) if method == Method::DELETE => ("unschedule", subject),
        ("schedules", _) => ("schedule", subject),
        ("restore-part", _) => ("restore", subject),
        ("restore-plan", _) => ("restore --dry-run", subject),
        (verb, _) => (verb, subject),
    };
    Described { action: format!("backup {verb}"), target: target.to_owned() }
}

/// Returns `true` if the only segment after a collection is an operation instead of the name of an object.
fn is_verb(collection: &str, segment: &str) -> bool {
    matches!(collection, "swarm" | "ca" | "build" | "failover" | "state")
        || matches!(segment, "create" | "prune" | "load" | "get")
}

/// Returns the name of the object that a client has named or identified, or the client's text if there is none.
fn name_of(node: &ContainerAccess, collection: &str, id: &str) -> String {
    let views = node.cluster.views();
    let own = node.cluster.about.id;
    let name = match collection {
        _ if id.is_empty() => None,
        "services" => lookup::service(&views, id).ok().map(|service| service.spec.name.to_string()),
        "nodes" => lookup::node(&views, own, id).ok().map(|member| member.meta.name.to_string()),
        "tasks" => lookup::task(&views, id).ok().map(|task| task_name(&views, task)),
        "containers" => container_name(node, id),
        "exec" => node.execs.container(id).and_then(|id| container_name(node, &id)),
        "networks" => object_name(&views.networks, id),
        "secrets" => object_name(&views.secrets, id),
        "configs" => object_name(&views.configs, id),
        // A user may give the URL of a receiver instead of its name, and the URL is a secret.
        "alerts" if id.contains([':', '/']) => Some("(invalid name)".to_owned()),
        _ => None,
    };
    name.unwrap_or_else(|| id.to_owned())
}

fn container_name(node: &ContainerAccess, id: &str) -> Option<String> {
    Some(match exec_target(node, id).ok()? {
        Target::Task(task) => task_name(&node.cluster.views(), &task),
        Target::Standalone(container) => container.record().name.clone(),
    })
}

fn object_name<T>(objects: &Objects<T>, id: &str) -> Option<String> {
    let id = ObjectId::parse(id)?;
    objects.values().find(|object| object.id == id).map(|object| object.name.to_string())
}

/// Returns `SERVICE.SLOT`, or `SERVICE.NODE` for a global service.
pub(super) fn task_name(views: &Views, task: &TaskView) -> String {
    match lookup::service_of(views, task).map(|service| &service.spec) {
        Some(spec) if spec.mode.is_global() => format!("{}.{}", spec.name, lookup::node_name(views, &task.node)),
        Some(spec) => format!("{}.{}", spec.name, task.report.slot),
        None => task.report.id.to_string(),
    }
}
