//! Lists the role that each route needs. A test fails if this list differs from the router.
//!
//! In a path, `{}` stands for one segment and `{*}` for all remaining segments.

use axum::http::{Method, Uri};
use shoal_api::access::AccessRole;

use crate::http::version::split_version;

/// These routes change no object. Their handlers must hide the confidential values of stacks that the caller does not
/// manage.
const READ: &[&str] = &[
    "GET /_ping",
    "GET /version",
    "GET /info",
    "GET /metrics",
    "GET /events",
    "GET /plugins",
    "GET /swarm",
    "GET /nodes",
    "GET /nodes/{}",
    "GET /services",
    "GET /services/{}",
    "GET /services/{}/logs",
    "GET /tasks",
    "GET /tasks/{}",
    "GET /tasks/{}/logs",
    "GET /networks",
    "GET /networks/",
    "GET /networks/{}",
    "GET /secrets",
    "GET /secrets/{}",
    "GET /configs",
    "GET /configs/{}",
    "GET /volumes",
    "GET /volumes/{}",
    "GET /images/json",
    "GET /containers/json",
    "GET /containers/{}/json",
    "GET /containers/{}/stats",
    "GET /containers/{}/logs",
    "GET /shoal/status",
    "GET /shoal/ca",
    "GET /shoal/certificates",
    "GET /shoal/certificates/{}",
    "GET /shoal/secrets/{}/history",
    "GET /shoal/configs/{}/history",
    "GET /shoal/stacks/{}/outdated",
    "GET /shoal/stacks/{}/rollback",
    "GET /shoal/stacks/{}/history",
    "GET /shoal/volumes",
    "GET /shoal/nodes/{}/drain",
    "GET /shoal/nodes/{}/data",
    "GET /shoal/failover/delay",
    "GET /shoal/usage",
    "GET /shoal/conflicts",
    "GET /shoal/plan",
    "GET /shoal/ports",
    "GET /shoal/services/{}/history",
    "GET /shoal/services/{}/canary",
    "GET /shoal/why",
    "GET /shoal/problems",
    "GET /shoal/resources",
    "GET /shoal/containers",
    "GET /shoal/audit",
    "GET /shoal/requests",
    "GET /shoal/acme/zones",
    "GET /shoal/acme/root",
    "GET /shoal/backups",
    "GET /shoal/dashboard/port-forward",
    "POST /shoal/dashboard",
    "POST /shoal/progress",
    "POST /shoal/validate",
];

/// The commands of these routes are checked when they are applied. Their handlers must check all other effects.
const DEPLOY: &[&str] = &[
    "GET /distribution/{*}",
    "POST /auth",
    "POST /build",
    "POST /images/load",
    "POST /services/create",
    "POST /services/{}/update",
    "POST /networks/create",
    "POST /secrets/create",
    "POST /secrets/{}/update",
    "POST /configs/create",
    "POST /configs/{}/update",
    "POST /shoal/blobs",
    "POST /shoal/preview",
    "POST /shoal/preview/{*}",
    "POST /shoal/secrets/{}",
    "POST /shoal/secrets/{}/compare",
    "POST /shoal/configs/{}",
    "POST /shoal/stacks/{}/rollback",
    "POST /shoal/stacks/{}/deploy",
    "POST /shoal/stacks/{}/history",
    "POST /shoal/stacks/{}/validate",
    "POST /shoal/stacks/{}/volumes",
    "POST /shoal/services/{}/run",
    "POST /shoal/services/{}/promote",
    "DELETE /services/{}",
    "DELETE /networks/{}",
    "DELETE /secrets/{}",
    "DELETE /configs/{}",
];

const ADMIN: &[&str] = &[
    "GET /swarm/unlockkey",
    "GET /system/df",
    "GET /shoal/host-path",
    "GET /images/get",
    "GET /images/search",
    "GET /containers/{}/top",
    "GET /containers/{}/attach/ws",
    "GET /containers/{}/archive",
    "GET /containers/{}/export",
    "GET /containers/{}/changes",
    "GET /exec/{}/json",
    "GET /shoal/access",
    "GET /shoal/join",
    "GET /shoal/acme",
    "GET /shoal/alerts",
    "GET /shoal/doctor",
    "GET /shoal/doctor/firewall",
    "GET /shoal/backups/snapshots",
    "GET /shoal/volumes/{}/archive",
    "GET /shoal/volumes/{}/relocation",
    "POST /swarm/init",
    "POST /swarm/join",
    "POST /swarm/update",
    "POST /swarm/unlock",
    "POST /swarm/leave",
    "POST /nodes/{}/update",
    "POST /commit",
    "POST /build/prune",
    "POST /images/create",
    "POST /images/prune",
    "POST /containers/create",
    "POST /containers/prune",
    "POST /containers/{}/start",
    "POST /containers/{}/restart",
    "POST /containers/{}/pause",
    "POST /containers/{}/unpause",
    "POST /containers/{}/rename",
    "POST /containers/{}/update",
    "POST /containers/{}/kill",
    "POST /containers/{}/stop",
    "POST /containers/{}/wait",
    "POST /containers/{}/attach",
    "POST /containers/{}/resize",
    "POST /containers/{}/exec",
    "POST /exec/{}/start",
    "POST /exec/{}/resize",
    "POST /networks/prune",
    "POST /networks/{}/connect",
    "POST /networks/{}/disconnect",
    "POST /volumes/create",
    "POST /volumes/prune",
    "POST /shoal/access",
    "POST /shoal/tasks/{}/debug",
    "POST /shoal/join",
    "POST /shoal/backup",
    "POST /shoal/ca",
    "POST /shoal/ca/request",
    "POST /shoal/certificates/{}/renew",
    "POST /shoal/acme",
    "POST /shoal/acme/zones",
    "POST /shoal/acme/root",
    "POST /shoal/state/salvage",
    "POST /shoal/doctor/firewall",
    "POST /shoal/backups/targets",
    "POST /shoal/backups/schedules",
    "POST /shoal/backups/run",
    "POST /shoal/backups/restore",
    "POST /shoal/backups/restore-part",
    "POST /shoal/backups/restore-plan",
    "POST /shoal/backups/verify",
    "POST /shoal/backups/choose",
    "POST /shoal/secrets/{}/destroy",
    "POST /shoal/configs/{}/destroy",
    "POST /shoal/upgrade",
    "POST /shoal/volumes/{}",
    "POST /shoal/volumes/{}/move",
    "POST /shoal/volumes/{}/relocation",
    "POST /shoal/failover/now",
    "POST /shoal/failover/delay",
    "POST /shoal/services/{}/port-forward",
    "POST /shoal/alerts",
    "POST /shoal/alerts/{}/test",
    "PUT /containers/{}/archive",
    "PUT /volumes/{}",
    "PUT /shoal/volumes/{}/archive",
    "DELETE /nodes/{}",
    "DELETE /containers/{}",
    "DELETE /volumes/{}",
    "DELETE /shoal/access/{}",
    "DELETE /shoal/volumes/{}",
    "DELETE /shoal/alerts/{}",
    "DELETE /shoal/dashboard",
    "DELETE /shoal/acme/zones/{}",
    "DELETE /shoal/backups/targets/{}",
    "DELETE /shoal/backups/schedules",
    "ANY /images/{*}",
];

/// These routes also work on a copy of the state. Their handlers must leave out every effect except their commands if
/// `ClusterAccess::is_preview` says so.
const PREVIEWED: &[&str] = &[
    "GET /_ping",
    "GET /services/{}",
    "GET /shoal/stacks/{}/outdated",
    "POST /services/create",
    "POST /services/{}/update",
    "POST /networks/create",
    "POST /secrets/create",
    "POST /secrets/{}/update",
    "POST /configs/create",
    "POST /configs/{}/update",
    "POST /nodes/{}/update",
    "POST /shoal/backups/schedules",
    "POST /shoal/secrets/{}",
    "POST /shoal/configs/{}",
    "POST /shoal/stacks/{}/rollback",
    "POST /shoal/stacks/{}/volumes",
    "POST /shoal/services/{}/promote",
    "DELETE /services/{}",
    "DELETE /networks/{}",
    "DELETE /secrets/{}",
    "DELETE /configs/{}",
];

pub(crate) fn has_preview(method: &Method, path: &str) -> bool {
    let mut routes = PREVIEWED.iter().filter_map(|route| route.split_once(' '));
    routes.any(|(listed, pattern)| listed == method.as_str() && matches(pattern, path))
}

/// Returns the method, the path and the role of every route.
pub(crate) fn all() -> impl Iterator<Item = (&'static str, &'static str, AccessRole)> {
    let lists = [(READ, AccessRole::Read), (DEPLOY, AccessRole::Deploy), (ADMIN, AccessRole::Admin)];
    lists.into_iter().flat_map(|(routes, role)| {
        routes.iter().filter_map(|route| route.split_once(' ')).map(move |(method, path)| (method, path, role))
    })
}

/// Returns the lowest role that may send a request. Only administrators may use a route that is not listed.
pub(crate) fn needed_role(method: &Method, path: &str) -> AccessRole {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };

    // Like the router, choose the path first, and prefer a fixed segment to a placeholder. Braces sort after letters.
    let chosen = all().map(|(_, pattern, _)| pattern).filter(|pattern| matches(pattern, path)).min();
    let route = all().find(|(listed, pattern, _)| *listed == method && Some(*pattern) == chosen);
    route.map_or(AccessRole::Admin, |(_, _, role)| role)
}

/// Returns `true` if a request only reads, or is open to the read role. The URI may have a version prefix.
pub(crate) fn is_read(method: &Method, uri: &Uri) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
        || split_version(uri).is_ok_and(|(_, uri)| needed_role(method, uri.path()) == AccessRole::Read)
}

fn matches(pattern: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    for expected in pattern.split('/') {
        match (expected, segments.next()) {
            (_, None) | ("{}" | "{*}", Some("")) => return false,
            ("{*}", Some(_)) => return true,
            (_, Some(segment)) if expected != "{}" && expected != segment => return false,
            (_, Some(_)) => {}
        }
    }
    segments.next().is_none()
}
