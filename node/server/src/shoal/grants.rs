//! Handles `/shoal/access`, which manages the SSH keys and the users of the dashboard.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use axum::Json;
use axum::extract::State;
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD};
use shoal_api::access::{AccessRole, NewGrant, Scope, ShownGrant};
use shoal_api::status::Stored;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::intent::model::access::Grant;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::{Command, MonitoringCommand, ObjectId, Views};
use shoal_images::Reference;
use shoal_operations::cluster::ClusterAccess;
use shoal_sys::random::random;

use crate::http::body::Parsed;
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Segment;
use crate::http::{peer, trace};

/// The accepted key types, each with the number of fields in its data.
const KEY_TYPES: &[(&str, usize)] = &[
    ("ssh-ed25519", 2),
    ("ssh-rsa", 3),
    ("ecdsa-sha2-nistp256", 3),
    ("ecdsa-sha2-nistp384", 3),
    ("ecdsa-sha2-nistp521", 3),
    ("sk-ssh-ed25519@openssh.com", 3),
    ("sk-ecdsa-sha2-nistp256@openssh.com", 4),
];
const KEY_BYTES_MAX: usize = 4_096;
/// The maximum length of each list in a scope.
const SCOPE_ITEMS_MAX: usize = 64;
const DOMAIN_BYTES_MAX: usize = 253;
const VALID_MS_MAX: u64 = 100 * 365 * 86_400_000;

/// `GET /shoal/access`
pub(crate) async fn list(State(cluster): State<ClusterAccess>) -> Result<Json<Vec<ShownGrant>>, ApiError> {
    cluster.check_manager()?;
    let views = cluster.views();
    let mut grants: Vec<ShownGrant> = views.monitoring.grants.iter().map(|grant| show(&views, grant)).collect();
    grants.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(Json(grants))
}

fn show(views: &Views, grant: &Grant) -> ShownGrant {
    let now_ms = now_ms();
    let expired = grant.has_expired(now_ms);
    let logins = views.monitoring.logins.iter().filter(|login| login.grant == Some(grant.id));
    ShownGrant {
        id: grant.id.to_string(),
        name: grant.name.to_string(),
        role: grant.role,
        scope: grant.scope.clone(),
        ssh_key: grant.ssh_key.as_deref().and_then(parse_key),
        fingerprint: grant.ssh_key.as_deref().and_then(fingerprint),
        created_at: rfc3339(grant.created_ms),
        expires_at: grant.until_ms.map(rfc3339),
        expired,
        browsers: logins.filter(|login| login.until_ms > now_ms && !expired).count(),
    }
}

/// `POST /shoal/access`
pub(crate) async fn add(
    State(cluster): State<ClusterAccess>,
    Parsed(request): Parsed<NewGrant>,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let grant = accept(request)?;

    let mut warning = None;
    if grant.ssh_key.is_some() {
        if let Some(other) = cluster.views().monitoring.grants.iter().find(|other| other.ssh_key == grant.ssh_key) {
            let name = &other.name;
            let advice = format!("use another key, or run `shoal access rm {name}` first");
            return Err(ApiError::Conflict(format!("this key already belongs to {name}: {advice}")));
        }
        if let Ok(None) = trace::spawn_blocking(peer::access_account).await {
            warning = Some(format!(
                "{} does not accept SSH keys yet: run `sudo shoal system ssh-access enable` on each manager",
                cluster.about.name
            ));
        }
    }

    let applied = cluster.apply(Command::Monitoring(MonitoringCommand::AddGrant(grant))).await?;
    Ok(Json(Stored::from(applied).and(warning)))
}

/// `DELETE /shoal/access/{name}`
pub(crate) async fn remove(
    State(cluster): State<ClusterAccess>,
    Segment(name): Segment,
) -> Result<Json<Stored>, ApiError> {
    let name = ObjectName::new(&name).map_err(|_| ApiError::not_found("access grant", &name))?;
    let applied = cluster.apply(Command::Monitoring(MonitoringCommand::RemoveGrants(name))).await?;

    let views = cluster.views();
    let absent = views.listed().filter(|member| views.is_manager(&member.id) && !member.state.is_up());
    let absent = absent.map(|member| member.meta.name.as_str()).collect::<Vec<_>>().join(", ");
    let warning =
        (!absent.is_empty()).then(|| format!("these managers allow the access until they reconnect: {absent}"));

    let restorable = shoal_operations::backups::changes::are_left_out(&views)
        .then(|| "restoring the last backup can bring this access back: run `shoal backup run --cluster`".to_owned());
    Ok(Json(Stored::from(applied).and(warning).and(restorable)))
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::BadRequest(message.into())
}

fn accept(request: NewGrant) -> Result<Grant, ApiError> {
    let name = ObjectName::new(&request.name).map_err(|error| invalid(format!("invalid name: {error}")))?;
    if request.valid_ms.is_some_and(|valid_ms| valid_ms == 0 || valid_ms > VALID_MS_MAX) {
        return Err(invalid("the time until the expiry must be greater than 0s and at most 100 years"));
    }

    let ssh_key = request.ssh_key.as_deref().and_then(parse_key);
    if ssh_key.is_none() && request.ssh_key.is_some() {
        return Err(invalid("invalid SSH key: expected one public key without options, as in id_ed25519.pub"));
    }

    let created_ms = now_ms();
    Ok(Grant {
        id: ObjectId(random()),
        name,
        role: request.role,
        scope: accept_scope(request.role, request.scope)?,
        ssh_key,
        created_ms,
        until_ms: request.valid_ms.map(|valid_ms| created_ms + valid_ms),
    })
}

fn accept_scope(role: AccessRole, scope: Scope) -> Result<Scope, ApiError> {
    if role == AccessRole::Deploy && scope.stacks.is_empty() {
        return Err(invalid("the deploy role needs at least one stack: add --stack NAME"));
    }
    if role != AccessRole::Deploy && scope != Scope::default() {
        return Err(invalid(format!(
            "the {} role applies to the whole cluster: only the deploy role has stacks, images, domains, ports and \
             builds",
            role.word()
        )));
    }

    let lengths = [scope.stacks.len(), scope.images.len(), scope.domains.len(), scope.ports.len()];
    if lengths.into_iter().any(|length| length > SCOPE_ITEMS_MAX) {
        return Err(invalid(format!("a grant can have at most {SCOPE_ITEMS_MAX} stacks, images, domains or ports")));
    }
    if scope.ports.contains(&0) {
        return Err(invalid("a port must be between 1 and 65535"));
    }

    let images = parse_all(&scope.images, parse_repository, "a name without a tag, such as ghcr.io/acme/*")?;
    let domains = parse_all(&scope.domains, parse_domain, "a host name, such as *.shop.example.com")?;
    Ok(Scope { images, domains, ..scope })
}

fn parse_all(
    texts: &BTreeSet<String>,
    parse: fn(&str) -> Option<String>,
    expected: &str,
) -> Result<BTreeSet<String>, ApiError> {
    let mut parsed = BTreeSet::new();
    for text in texts {
        let value = parse(text).ok_or_else(|| invalid(format!("{:?} is not {expected}", abbreviate(text))))?;
        parsed.insert(value);
    }
    Ok(parsed)
}

/// Returns a repository or a pattern in the short form that Docker prints.
fn parse_repository(text: &str) -> Option<String> {
    if let Some(parent) = text.strip_suffix("/*") {
        let child: Reference = format!("{parent}/x").parse().ok()?;
        return Some(format!("{}/*", child.familiar_name().strip_suffix("/x")?));
    }

    // A name that already has a tag or a digest cannot take another tag.
    Some(format!("{text}:tag").parse::<Reference>().ok()?.familiar_name())
}

fn parse_domain(text: &str) -> Option<String> {
    let mut labels = text.trim_prefix("*.").split('.');
    let is_valid =
        labels.all(|label| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'));
    (is_valid && text.len() <= DOMAIN_BYTES_MAX).then(|| text.to_ascii_lowercase())
}

/// Returns the type and the data of a public key, without its comment. The result is safe in sshd's list of keys.
fn parse_key(text: &str) -> Option<String> {
    if text.len() > KEY_BYTES_MAX || text.trim().contains('\n') {
        return None;
    }

    let mut words = text.split_whitespace();
    let kind = words.next()?;
    let data = BASE64_STANDARD.decode(words.next()?).ok()?;

    // Each field is a string with a 32-bit length (RFC 4251), and the first field repeats the type.
    let mut fields = Vec::new();
    let mut rest = data.as_slice();
    while !rest.is_empty() {
        let (length, tail) = rest.split_first_chunk()?;
        let (field, tail) = tail.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        fields.push(field);
        rest = tail;
    }

    let is_valid = KEY_TYPES.contains(&(kind, fields.len())) && fields[0] == kind.as_bytes();
    is_valid.then(|| format!("{kind} {}", BASE64_STANDARD.encode(&data)))
}

fn fingerprint(key: &str) -> Option<String> {
    let data = BASE64_STANDARD.decode(key.split_once(' ')?.1).ok()?;
    Some(format!("SHA256:{}", BASE64_STANDARD_NO_PAD.encode(digest(&SHA256, &data))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_plain_public_key_is_accepted() {
        let data = BASE64_STANDARD.encode([&b"\0\0\0\x0bssh-ed25519\0\0\0\x20"[..], &[7; 32]].concat());
        let key = format!("ssh-ed25519 {data}");
        assert_eq!(parse_key(&format!("{key} ada@laptop\r\n")), Some(key.clone()));

        let truncated = key[..key.len() - 4].to_owned();
        for text in [format!("{key}\n{key}"), format!("pty {key}"), format!("ssh-rsa {data}"), truncated] {
            assert_eq!(parse_key(&text), None, "{text}");
        }
    }

    #[test]
    fn patterns_are_normalised() {
        assert_eq!(parse_repository("docker.io/library/web").as_deref(), Some("web"));
        assert_eq!(parse_repository("localhost:5000/acme/*").as_deref(), Some("localhost:5000/acme/*"));
        assert_eq!(parse_domain("*.Example.com").as_deref(), Some("*.example.com"));
        for text in ["", "*", "web:1", "web*", "*example.com"] {
            assert_eq!((parse_repository(text), parse_domain(text)), (None, None), "{text}");
        }
    }
}
