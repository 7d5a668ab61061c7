//! Tests that all managers resolve a tag to the same image.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::support::scripted::{load, run};
use crate::support::{Lab, Node, until};

/// Returns the digest to which a node would pin a service.
fn resolved(node: &Node, image: &str) -> Result<Value> {
    let (status, answer) = node.api("GET", &format!("/distribution/{image}/json"), b"")?;
    ensure!(status == 200, "{}: {answer}", node.name);
    Ok(answer["Descriptor"]["digest"].clone())
}

pub(crate) fn newest_tag_wins_on_every_manager(lab: &mut Lab) -> Result<()> {
    const IMAGE: &str = "127.0.0.1:9/moving:1";
    let all_resolve = |wanted: &Value| {
        until("all managers resolve the tag to the newest image", || {
            for node in &lab.nodes {
                let found = resolved(node, IMAGE)?;
                ensure!(found == *wanted, "{} resolves {found} instead of {wanted}", node.name);
            }
            Ok(())
        })
    };

    load(&lab.nodes[1], IMAGE, 1)?;
    let old = resolved(&lab.nodes[1], IMAGE)?;
    all_resolve(&old)?;

    load(&lab.nodes[0], IMAGE, 2)?;
    let new = resolved(&lab.nodes[0], IMAGE)?;
    ensure!(new != old, "the second load had no effect");
    all_resolve(&new)?;

    // This changes nothing in the node's own store.
    run(&lab.nodes[1], &format!("image tag {IMAGE} {IMAGE}"), &[])?;
    all_resolve(&old)?;

    for node in &lab.nodes[..2] {
        run(node, &format!("image rm {IMAGE}"), &[])?;
    }
    until("the removed tag is unknown", || {
        ensure!(resolved(&lab.nodes[2], IMAGE).is_err(), "the tag still resolves");
        Ok(())
    })
}
