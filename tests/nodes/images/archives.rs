//! Loads damaged image archives.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::support::Lab;

pub(crate) fn broken_image_archives_are_rejected(lab: &mut Lab) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let good = fs::read(lab.nodes[0].directory.with_file_name("whoami.tar"))?;
    let before = lab.ok("image ls")?;
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 0xff;
    let cases: [(&str, Vec<u8>); 4] = [
        ("truncated", good[..good.len() / 2].to_vec()),
        ("wrong digest", flipped),
        ("garbage", b"this is no archive".repeat(1000)),
        ("climbing", path_traversal_tar()),
    ];

    for (name, bytes) in cases {
        let path = folder.path().join("broken.tar");
        fs::write(&path, bytes)?;
        let printed = lab.fails(&format!("image load {}", path.display())).with_context(|| name.to_owned())?;
        ensure!(!printed.trim().is_empty(), "{name}: no error message");
    }
    ensure!(!folder.path().with_file_name("climbed").exists(), "a file was written outside the target directory");

    let names = |text: &str| {
        text.lines().map(|line| line.split_whitespace().take(3).collect::<Vec<_>>().join(" ")).collect::<Vec<_>>()
    };

    let after = lab.ok("image ls")?;
    ensure!(names(&after) == names(&before), "{before}\n{after}");
    Ok(())
}

/// Returns a tar archive with one entry whose path escapes the target directory.
fn path_traversal_tar() -> Vec<u8> {
    let mut header = [0_u8; 512];
    header[..16].copy_from_slice(b"../../../climbed");
    header[100..107].copy_from_slice(b"0000644");
    header[124..135].copy_from_slice(b"00000000004");
    header[156] = b'0';
    header[257..263].copy_from_slice(b"ustar\0");
    header[148..156].fill(b' ');

    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    let mut tar = header.to_vec();
    tar.extend_from_slice(b"evil");
    tar.resize(512 * 4, 0);
    tar
}
