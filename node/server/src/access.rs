//! Finds the permissions of a request, and checks that they include its route. See `docs/internals/access.md`.

pub(crate) mod routes;

use axum::extract::Request;
use axum::http::Method;
use percent_encoding::percent_decode_str;
use shoal_api::access::AccessRole;
use shoal_engine::driver::commands::ApplyError;
use shoal_images::ImageStore;
use shoal_operations::access::{Permissions, valid_grant};
use shoal_operations::cluster::ClusterAccess;

use crate::http::credential::Credential;
use crate::http::error::{ApiError, abbreviate};

/// The sender of a request.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) permissions: Permissions,
    /// The name for the audit log, or `None` if the client's process determines it.
    pub(crate) name: Option<String>,
}

impl Caller {
    pub(crate) fn of(cluster: &ClusterAccess, request: &Request) -> Result<Self, ApiError> {
        let credential = request.extensions().get::<Credential>();
        let mut caller = match credential {
            None => Self { permissions: Permissions::Admin, name: None },
            Some(Credential::Task | Credential::Key(_)) => Self { permissions: Permissions::Read, name: None },
            Some(Credential::Login { user, .. }) => {
                Self { permissions: Permissions::Admin, name: Some(via_dashboard(user)) }
            }
        };

        if let Some(id) = credential.and_then(Credential::grant) {
            cluster.check_manager()?;
            let views = cluster.views();
            let grant = if cluster.is_removed() { None } else { valid_grant(&views, &id) };
            let grant = grant.ok_or_else(|| denied("this access has expired or was revoked"))?;
            caller.permissions = Permissions::of(grant);
            caller.name.get_or_insert_with(|| format!("key:{}", grant.name));
        }
        Ok(caller)
    }
}

/// Checks that a role may use the route of a request, whose path has no version prefix.
pub(crate) fn check_route(role: AccessRole, request: &Request) -> Result<(), ApiError> {
    if role == AccessRole::Admin {
        return Ok(());
    }

    let method = request.method();
    let path = request.uri().path();
    let needed = routes::needed_role(method, path);
    if role < needed {
        let request = abbreviate(&format!("{method} {path}"));
        return Err(denied(format!(
            "{request} needs the {} role, and you have the {} role",
            needed.word(),
            role.word()
        )));
    }
    Ok(())
}

/// Returns "not found" for a request that inspects a missing image or a plugin.
///
/// `docker inspect NAME` tries these kinds before services and secrets, and stops at any other error.
pub(crate) fn missing_object(images: &ImageStore, request: &Request) -> Option<ApiError> {
    if request.method() != Method::GET {
        return None;
    }

    match request.uri().path().strip_circumfix('/', "/json")?.split_once('/')? {
        ("images", name) if images.resolve(&percent_decode_str(name).decode_utf8_lossy()).is_none() => {
            Some(ApiError::NotFound(format!("No such image: {}", abbreviate(name))))
        }
        ("plugins", name) => Some(ApiError::not_found("plugin", name)),
        _ => None,
    }
}

/// Rejects a part of a route that only administrators may use. `action` is a phrase such as `create a local network`.
pub(crate) fn require_admin(action: &str) -> Result<(), ApiError> {
    Permissions::current().is_admin().ok_or_else(|| denied(format!("only an administrator can {action}")))
}

pub(crate) fn denied(reason: impl Into<String>) -> ApiError {
    ApplyError::Denied(reason.into()).into()
}

pub(crate) fn via_dashboard(user: &str) -> String {
    format!("{user} via dashboard")
}
