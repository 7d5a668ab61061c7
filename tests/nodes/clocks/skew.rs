//! Tests the warning about a member whose clock is wrong.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::shell::{restart_with, wait_for_output};
use crate::support::{PROGRAM, skip};

pub(crate) fn clock_skew_is_reported(hosts: &mut Hosts) -> Result<()> {
    let faketime = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !Path::new(&faketime).exists() {
        return skip("libfaketime is not installed, so no process can have another clock");
    }

    restart_with(
        hosts,
        &format!("LD_PRELOAD={faketime} FAKETIME=+10m FAKETIME_DONT_FAKE_MONOTONIC=1 exec {PROGRAM} \"$@\""),
    )?;
    let printed =
        wait_for_output(&hosts.hosts[0], "shoal node ls", &["node node3: its clock is more than a minute ahead"])?;
    ensure!(printed.matches("clock").count() == 1, "{printed}");

    hosts.hosts[2].restart(Path::new(PROGRAM))
}
