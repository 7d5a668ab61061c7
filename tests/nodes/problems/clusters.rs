//! Breaks the nodes and the network of a cluster, in one way after another.

use anyhow::{Context, Result};

use super::case::Advice::{FixesAfter, Reveals};
use super::case::{Case, DEFAULTS};
use super::fixture::Fixture;

/// The first case needs a node on which no stopping task holds the layers of the image. The last case removes a node.
const CASES: &[Case] = &[
    Case {
        name: "full",
        node: 3,
        // Otherwise the node could free enough space by removing the image.
        setup: "on 3 image prune --all --force",
        breakage: "cat /dev/zero >$HOSTS/3/data/filler || truncate --size -5M $HOSTS/3/data/filler",
        code: "disk-full",
        subject: Some("node3"),
        says: &["nearly full"],
        advice: FixesAfter("rm $HOSTS/3/data/filler"),
        ..DEFAULTS
    },
    Case {
        name: "drained",
        setup: "on 3 volume create books; shoal status --wait 60; app --mount source=books,target=/data",
        breakage: "shoal node update --availability drain node3",
        code: "service-degraded",
        says: &["volume books on node node3, which is drained"],
        finally: "shoal service rm $NAME; retry on 3 volume rm books",
        ..DEFAULTS
    },
    Case {
        name: "both",
        setup: "app --replicas 0; shoal status --wait 60",
        breakage: "cut_off; update --env-add RELEASE=1; NODE=3; update --env-add RELEASE=3; reconnect",
        code: "write-conflict",
        says: &["node1 and node3"],
        advice: Reveals { text: "both", repair: "update --env-add RELEASE=4" },
        ..DEFAULTS
    },
    Case {
        name: "stock",
        setup: "",
        breakage: "cut_off; on 2 volume create stock; on 3 volume create stock; reconnect",
        code: "volume-diverged",
        says: &["could not reach each other"],
        ..DEFAULTS
    },
    Case {
        name: "lost",
        setup: "",
        breakage: "cut_off",
        code: "node-down",
        subject: Some("node3"),
        says: &["does not respond"],
        ..DEFAULTS
    },
];

pub(super) fn each_breakage_is_explained(fixture: &mut Fixture) -> Result<()> {
    fixture.add_receiver("1s")?;
    CASES.iter().try_for_each(|case| case.run(fixture).context(case.name))
}
