//! Finds the services that a user names as the Compose file in the current directory does.

use shoal_client::Client;

use super::project;

/// Returns `shop_db` for `db`, or `shop_db.2` for `db.2`, if this is the directory of the stack `shop` and nothing has
/// the short name. Otherwise returns `name`, and leaves any error to the command itself.
pub(in crate::commands) async fn in_project(name: &str, client: &Client) -> String {
    let Ok(stack) = project::stack_name(None) else { return name.to_owned() };
    let service = name.split('.').next().unwrap_or(name);

    // The node also accepts the start of an ID, which a short name such as `db` can happen to be.
    if !is_service(&format!("{stack}_{service}"), client).await || is_service(service, client).await {
        return name.to_owned();
    }
    match client.container(name).await {
        Ok(container) if container.name.trim_start_matches('/') == name => name.to_owned(),
        _ => format!("{stack}_{name}"),
    }
}

async fn is_service(name: &str, client: &Client) -> bool {
    let found = client.service(name).await.ok().and_then(|service| service.spec?.name);
    found.is_some_and(|found| found.eq_ignore_ascii_case(name))
}
