//! Tests that a copy in two passes shows one instant, with writers whose changes are easy to miss.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::power::Disk;
use crate::support::shell::shell;
use crate::support::{PROGRAM, skip, tools, until};

/// See `writer.c`.
const PLACES: u64 = 500;
const WRITERS: &str = "/writer mmap /data/mmap & /writer direct /data/direct & /writer rename /data/rename0";
/// After this time, a snapshot trusts the times of a file.
const SETTLED: Duration = Duration::from_millis(4_200);

pub(super) fn no_copy_is_torn() -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let _disk = Disk::of(&hosts.hosts[0], 256)?;
    hosts.hosts[0].up(&[])?;
    let host = &hosts.hosts[0];

    fs::write(host.node.directory.join("writer.c"), include_str!("writer.c"))?;
    if shell(host, "command -v musl-gcc").is_err() {
        return skip("musl-gcc is not installed");
    }
    let image = tools::archive(&hosts.path(""), "box:1", &serde_json::json!({}))?;
    shell(
        host,
        &format!(
            "musl-gcc -static -o writer writer.c && shoal image load {} && shoal service create --name db \
             --update-monitor 100ms --stop-signal SIGKILL --mount source=data,target=/data \
             --mount type=bind,source=$PWD/writer,target=/writer,readonly box:1 sh -c '{WRITERS}'",
            image.display()
        ),
    )?;
    until("all places exist", || shell(host, "cd data/volumes/data/_data; ls mmap/0 direct/0 rename*/0"))?;

    let mut earlier = [0; 3];
    for _ in 0..3 {
        std::thread::sleep(SETTLED);
        shell(host, "rm -rf copy; mkdir copy; shoal volume export -o copy.tar data && tar -C copy -xf copy.tar")?;

        let copy = host.node.directory.join("copy");
        let renamed = shell(host, "cd copy; echo rename*")?;
        for (index, writer) in ["mmap", "direct", renamed.trim()].into_iter().enumerate() {
            let last = last_number(&copy.join(writer)).context(writer.to_owned())?;
            ensure!(last > earlier[index], "{writer} has stopped at {last}");
            earlier[index] = last;
        }

        let moves: u64 = renamed.trim().trim_start_matches("rename").parse()?;
        ensure!(earlier[2] - moves <= 1, "the directory {renamed} has the number {}", earlier[2]);
    }
    Ok(())
}

/// Fails unless the places have consecutive numbers.
fn last_number(directory: &Path) -> Result<u64> {
    let mut numbers = Vec::new();
    for place in 0..PLACES {
        let page = fs::read(directory.join(place.to_string()))?;
        numbers.push(u64::from_ne_bytes(*page.first_chunk().context("a file is empty")?));
    }

    numbers.sort_unstable();
    let first = numbers[0];
    let last = numbers[numbers.len() - 1];
    ensure!(last - first == PLACES - 1, "the copy is torn: it has the numbers {first} and {last}");
    Ok(last)
}
