//! Handles `POST /shoal/volumes/{name}`, which assigns a volume or a home to a node without copying its data.

use axum::extract::State;
use axum::http::StatusCode;
use shoal_api::volumes::PlaceVolume;
use shoal_cluster::Command;
use shoal_engine::volumes::inventory::InventoryRequest;
use shoal_operations::volumes::place::refusal;
use shoal_operations::volumes::{VolumeAccess, homes, inventories};

use super::parse;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::lookup;

/// `POST /shoal/volumes/{name}?force=1`. Without `force`, the node must have the volume's current data.
pub(crate) async fn place(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    params: Params,
    Parsed(PlaceVolume { node: text }): Parsed<PlaceVolume>,
) -> Result<StatusCode, ApiError> {
    node.cluster.check_manager()?;
    let to = lookup::node(&node.cluster.views(), node.cluster.about.id, &text)?.id;
    let name = parse(&name)?;
    super::plugin::reject(&node, &name)?;

    homes::check_place(&node.cluster.views(), &name, to, params.flag("force"))?;
    if !params.flag("force") {
        let request = InventoryRequest { names: [name.clone()].into(), ..Default::default() };
        let inventories = inventories::of_all(&node, &request).await;
        if let Some(why) = refusal(&node.cluster.views(), &name, to, &inventories) {
            return Err(ApiError::Conflict(why));
        }
    }

    node.cluster.apply(Command::PlaceVolume { name, node: to }).await?;
    Ok(StatusCode::NO_CONTENT)
}
