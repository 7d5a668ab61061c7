//! Checks that the alert of a broken site lasts until requests succeed.

use anyhow::{Context, Result, ensure};
use shoal_api::problems::{Problem, ProblemKind};

use super::fixture::Fixture;
use crate::support::until;

const SITE: &str = "quiet";
const ALERT: &str = "route-failing quiet";
/// Leads the suggested command to the test's cluster.
const CURL: &str =
    r#"curl() { command curl --noproxy '*' --cacert "$HOSTS/ca.crt" --resolve "$NAME.shoal.test:443:$FIRST" "$@"; }"#;

pub(super) fn alert_outlasts_the_visitors(fixture: &mut Fixture) -> Result<()> {
    fixture.add_receiver("1s")?;
    fixture.ok(SITE, 1, "site --constraint node.hostname==node2; touch errors; visit_often")?;
    until("the alert is sent", || fixture.receiver.messages(ALERT).pop().context("no message"))?;

    // A new version has no errors at once. Without it, the test would have to wait five minutes for them to expire.
    fixture.ok(SITE, 1, "shoal service update --env-add RELEASE=2 $NAME")?;
    unconfirmed(fixture)?;
    fixture.office.shows(1, "status", "warning: HTTPS requests to service quiet have failed")?;
    ensure!(fixture.overview()?.contains("Not confirmed since"));

    // The first node judges the routes, and has only the alert to remind it of this route.
    fixture.office.cluster.hosts[0].end()?;
    fixture.office.start_again(0)?;
    // This alert is sent after any false resolution.
    fixture.ok("marker", 1, "retry app --detach --constraint node.hostname==none")?;
    fixture.receiver.expect("service-degraded marker", &["firing"])?;
    let problem = unconfirmed(fixture)?;
    ensure!(!is_resolved(fixture), "{:#?}", fixture.receiver.messages(ALERT));

    fixture.ok(SITE, 1, "rm errors")?;
    until("the suggested command ends the problem", || {
        fixture.ok(SITE, 1, &format!("{CURL}\n{} | grep 200", problem.command))?;
        ensure!(is_resolved(fixture), "the alert is not resolved");
        Ok(())
    })?;
    fixture.ok(SITE, 1, "shoal service rm quiet marker").map(drop)
}

fn is_resolved(fixture: &Fixture) -> bool {
    fixture.receiver.messages(ALERT).iter().any(|message| message["status"] == "resolved")
}

fn unconfirmed(fixture: &Fixture) -> Result<Problem> {
    until("the route is not confirmed", || {
        let all: Vec<Problem> = serde_json::from_value(fixture.office.cluster.hosts[0].get("/shoal/problems")?)?;
        let found = all.iter().find(|problem| problem.subject == SITE && problem.kind == ProblemKind::RouteUnconfirmed);
        found.cloned().with_context(|| format!("{all:#?}"))
    })
}
