//! Handles `/shoal/why`, which explains where a slot is and what it waits for.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use shoal_api::status::WhyAnswer;
use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::placement::{Inputs, Placement, Why};
use shoal_operations::backups::summary as backups;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::ties::Tie;
use shoal_operations::describe::{conditions, evidence, ports, stops, waits};
use shoal_operations::status::{Activity, Cause, ServiceStatus, SlotStatus};
use shoal_sys::readers;

use super::{health, plan, privileges};
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::lookup;

/// `GET /shoal/why?service=NAME&slot=N`. For a global service, `slot` can be a node name.
pub(crate) async fn why(State(cluster): State<ClusterAccess>, params: Params) -> Result<Json<WhyAnswer>, ApiError> {
    let views = cluster.views();
    let service = lookup::service(&views, params.text("service").unwrap_or_default())?;
    let number = slot_number(&views, service, &params)?;
    let slot = (service.id, number);

    let inputs = Arc::clone(&views.inputs);
    let computed = readers::PLANS.run(move |_| Placement::of(Inputs::clone(&inputs))).await;
    let placement = computed.map_err(|error| ApiError::internal(&error))?;
    let why = placement.why(&service.id, number);

    let status = ServiceStatus::of(&views, service, now_ms());
    let mut parts = explain(&status, number, why.as_ref())
        .ok_or_else(|| ApiError::not_found("slot", &format!("{}.{number}", service.spec.name)))?;
    parts.extend(privileges::hint(&cluster, &views, service, number).await);

    let refused = match &why {
        Some(Why::Displaced { refused }) => refused.as_slice(),
        _ => &[],
    };
    Ok(Json(WhyAnswer {
        service: service.spec.name.to_string(),
        slot: number,
        node: placement.assignments().get(&slot).map(|node| lookup::node_name(&views, node)),
        why: parts.join("; "),
        unchecked: evidence::suggestion(&views, service),
        refused: refused.iter().map(|node| lookup::node_name(&views, node)).collect(),
        stopped: stops::last_in_slot(&views, slot),
        health: health::failed_probe(&cluster, &views, slot).await,
    }))
}

fn slot_number(views: &Views, service: &Service, params: &Params) -> Result<u32, ApiError> {
    if service.spec.mode.is_global()
        && let Some(name) = params.text("slot")
        && let Some((slot, _)) = views.assignments.slots(&service.id).find(|(_, at)| lookup::is_node(views, at, name))
    {
        return Ok(slot);
    }
    Ok(u32::try_from(params.number("slot")?).unwrap_or(u32::MAX))
}

/// Returns the parts of the explanation, or `None` if the slot does not exist.
fn explain(status: &ServiceStatus<'_>, number: u32, why: Option<&Why>) -> Option<Vec<String>> {
    let ServiceStatus { views, service, .. } = *status;
    let slot = status.slot(number).or(status.without_node.as_ref());
    let cause = slot.and_then(SlotStatus::cause);
    let mut parts = Vec::new();

    // For a slot without a node, the status already has the answer of the placement.
    match why {
        _ if cause.is_some() && slot.is_some_and(|slot| slot.node.is_none()) => {}
        Some(why) => parts.push(plan::explain(views, &(service.id, number), why)),
        None if service.spec.has_slot(number) => parts.push(waits::waits_for(views, service, number)?),
        None => return None,
    }
    if let Some(slot) = slot {
        parts.extend(status.reason(slot));
        if matches!(slot.activity, Activity::Waiting(_) | Activity::Failing(_) | Activity::GivenUp(_)) {
            parts.extend(status.last_error(slot));
        }
    }

    parts.extend(ports::waits_for(views, service));
    if !matches!(cause, Some(Cause::Volume { .. })) {
        parts.extend(Tie::of(views, service, number).map(|tie| tie.describe(views, "it")));
    }
    if !matches!(cause, Some(Cause::NoNode(_))) {
        parts.extend(conditions::blocking(views, service.id));
    }
    if slot.is_none_or(|slot| slot.serving.is_none()) {
        parts.extend(backup_notes(status, number));
    }
    Some(parts)
}

/// Returns the age of the backup of each volume that the slot cannot use, and the command that restores it.
fn backup_notes(status: &ServiceStatus<'_>, slot: u32) -> Vec<String> {
    let ServiceStatus { views, service, now_ms, .. } = *status;
    let mut notes = Vec::new();
    for volume in backups::lost_volumes(views, service, slot) {
        notes.push(backups::age_of_volume(views, &volume, now_ms));
        let command = backups::restore_command(views, &volume, now_ms);
        notes.extend(command.map(|command| format!("if the data is lost, run `{command}`")));
    }

    // The volume's node is up but cannot start the service, for example because the volume's directory is missing.
    for (volume, _) in views.claims().of_slot(service, &service.spec.task, slot) {
        let conditions = views.volumes.get(&volume).and_then(|holder| views.conditions.get(holder));
        if conditions.into_iter().flatten().any(|condition| condition.blocks.contains(&service.id)) {
            notes.push(backups::age_of_volume(views, &volume, now_ms));
        }
    }
    notes
}
