//! Keeps the tasks of a single-platform image on nodes of that architecture.

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::plan::placement::NodeInput;
use shoal_images::registry::Login;
use shoal_operations::describe::names::image_text;

use crate::images::ImageAccess;

/// Records the architecture of a spec's pinned image. Returns a warning if tasks may get nodes that cannot run it.
pub(super) async fn record(images: &ImageAccess, spec: &mut ServiceSpec, login: Option<Login>) -> Option<String> {
    let views = images.cluster.views();
    if inherit(&views, spec) {
        return None;
    }

    let image = &spec.task.image.reference;
    match images.sources.architecture(image_text(&spec.task.image).parse().ok()?, login).await {
        Ok(Some(architecture)) if !has_node(&views, spec, architecture) => {
            spec.task.container.architecture = None;
            Some(format!("image {image} is for {architecture}, but no eligible node is: its tasks need emulation"))
        }
        Ok(architecture) => {
            spec.task.container.architecture = architecture.map(str::to_owned);
            None
        }
        Err(reason) if is_mixed(&views) => Some(format!(
            "cannot read the platforms of image {image} ({reason}): if it is for one architecture, add a constraint on \
             node.platform.arch"
        )),
        Err(_) => None,
    }
}

/// Copies the architecture from the last version with this image, because a change would replace the tasks. Returns
/// `false` if there is no such version, if no eligible node has it, or if it is unknown and the update is forced.
fn inherit(views: &Views, spec: &mut ServiceSpec) -> bool {
    let Some(service) = views.services.named(spec.name.as_str()) else { return false };
    let mut tasks = service.versions().map(|(_, earlier)| &earlier.task);
    let Some(earlier) = tasks.find(|task| task.image.digest == spec.task.image.digest) else { return false };

    spec.task.container.architecture.clone_from(&earlier.container.architecture);
    let is_excluded = earlier.container.architecture.as_ref().is_some_and(|only| !has_node(views, spec, only));
    !is_excluded && (earlier.container.architecture.is_some() || spec.task.force_update <= earlier.force_update)
}

/// Returns `true` if a node of this architecture meets the constraints, or might later: once it is up, or once it gets
/// a label that no node has yet.
fn has_node(views: &Views, spec: &ServiceSpec, architecture: &str) -> bool {
    let nodes = &views.inputs.nodes;
    let is_waiting = !nodes.iter().any(|node| meets_constraints(node, spec));
    views.listed().filter(|member| member.meta.architecture == architecture).any(|member| {
        let node = nodes.iter().find(|node| node.id == member.id);
        is_waiting || node.is_none_or(|node| meets_constraints(node, spec))
    })
}

fn meets_constraints(node: &NodeInput, spec: &ServiceSpec) -> bool {
    spec.placement.constraints.iter().all(|constraint| node.meets(constraint))
}

fn is_mixed(views: &Views) -> bool {
    views.listed().any(|member| member.meta.architecture != shoal_sys::host::architecture())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::intent::model::constraint::Constraint;
    use shoal_cluster::plan::placement::Inputs;
    use shoal_engine::testing::cluster::{node_input, views};

    use super::*;

    #[test]
    fn only_constraints_that_select_other_nodes_lift_the_limit() {
        let mut views = views();
        Arc::make_mut(&mut views.members[1].meta).architecture = "arm64".to_owned();
        views.inputs = Arc::new(Inputs::new(Vec::new(), vec![node_input(1, "node-a"), node_input(2, "node-b")]));
        let mut spec = views.services[0].spec.clone();

        for (constraint, expected) in
            [("node.hostname==node-a", false), ("node.hostname==node-b", true), ("node.labels.disk==ssd", true)]
        {
            spec.placement.constraints = [Constraint::parse(constraint).unwrap()].into();
            assert_eq!(has_node(&views, &spec, "arm64"), expected, "{constraint}");
            assert!(!has_node(&views, &spec, "riscv64"), "{constraint}");
        }
    }
}
