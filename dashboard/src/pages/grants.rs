//! The SSH keys and the users of the dashboard, with their roles. The API returns them only to administrators.

use askama::Template;
use shoal_api::access::ShownGrant;
use shoal_client::ClientError;

use super::{Content, Context};
use crate::address::matches;
use crate::widgets::{Badge, Empty, Pager, Search, Time};

#[derive(Template)]
#[template(path = "grants.html")]
struct Grants<'a> {
    search: Search<'a>,
    rows: Vec<Row>,
    pager: Pager,
    empty: Empty,
}

struct Row {
    badge: Badge,
    /// The stacks and everything else that the deploy role may use.
    scope: String,
    expires: Option<Time>,
    grant: ShownGrant,
}

pub(super) async fn render(context: &Context<'_>) -> Result<Content, ClientError> {
    let mut all = context.api.grants().await?;
    let empty = if all.is_empty() {
        Empty::new("No keys or users yet", "A key or a user gets a role, which limits what it can see and change.")
            .with_command("shoal access add NAME --role read --ssh-key FILE")
    } else {
        Empty::no_matches()
    };

    all.retain(|grant| {
        let fingerprint = grant.fingerprint.as_deref().unwrap_or_default();
        matches(context.term(), [grant.name.as_str(), grant.role.word(), fingerprint])
    });
    let pager = Pager::cut(&mut all, context.address);

    let rows = all.into_iter().map(row).collect();
    let page = Grants { search: context.search("Search keys and users"), rows, pager, empty };
    Ok(Content::new("Access", "Keys and users", &page))
}

fn row(grant: ShownGrant) -> Row {
    let badge = if grant.expired { Badge::new("idle", "Expired") } else { Badge::new("ok", "Valid") };

    let mut scope: Vec<String> = grant.scope.stacks.iter().map(|stack| format!("stack {stack}")).collect();
    scope.extend(grant.also_allowed());

    Row { badge, scope: scope.join(", "), expires: grant.expires_at.as_deref().map(Time::parse), grant }
}
