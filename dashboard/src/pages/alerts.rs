//! The receivers of alerts. The API returns only the host name of each URL, and only to administrators.

use std::time::Duration;

use askama::Template;
use shoal_api::alerts::ShownReceiver;
use shoal_client::ClientError;

use super::{Content, Context};
use crate::address::matches;
use crate::widgets::{Badge, Empty, Pager, Search};

#[derive(Template)]
#[template(path = "alerts.html")]
struct Alerts<'a> {
    search: Search<'a>,
    rows: Vec<Row>,
    pager: Pager,
    empty: Empty,
}

struct Row {
    badge: Badge,
    delay: String,
    receiver: ShownReceiver,
}

pub(super) async fn render(context: &Context<'_>) -> Result<Content, ClientError> {
    let mut all = context.api.alert_receivers().await?;
    let empty = if all.is_empty() {
        Empty::new("No receivers yet", "A receiver gets a message when a problem starts and when it ends.")
            .with_command("shoal alert add URL")
    } else {
        Empty::no_matches()
    };

    all.retain(|receiver| matches(context.term(), [receiver.name.as_str(), receiver.host.as_str()]));
    let pager = Pager::cut(&mut all, context.address);

    let rows = all.into_iter().map(row).collect();
    let page = Alerts { search: context.search("Search receivers"), rows, pager, empty };
    Ok(Content::new("Alerts", "Alert receivers", &page))
}

fn row(receiver: ShownReceiver) -> Row {
    let badge = if receiver.error.is_some() {
        Badge::new("bad", "Delivery failed")
    } else if receiver.firing.is_empty() {
        Badge::new("ok", "No alerts")
    } else {
        Badge::new("warn", "Firing")
    };

    Row { badge, delay: format!("{:?}", Duration::from_millis(receiver.delay_ms)), receiver }
}
