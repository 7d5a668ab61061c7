//! Tests randomly corrupted archives and layers. Each must be accepted or rejected without side effects.

use serde_json::json;
use tar::EntryType;

use crate::support::{Sandbox, Tar, TestImage, gzip};

const ARCHIVES: u64 = 400;
/// There are fewer layer cases, because each layer is synced to disk before it is unpacked.
const LAYERS: u64 = 120;

/// A portable random number generator (xorshift64*), so that a failure can be reproduced from its seed.
struct Rng(u64);

impl Rng {
    fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) as usize % bound
    }
}

/// Corrupts random bytes, and then fixes the header checksums so that the corruption passes the checksum test.
fn corrupt(bytes: &mut Vec<u8>, rng: &mut Rng) {
    const NASTY: [&[u8]; 8] = [b"../", b"/", b"\0", b"..", b"77777777777", b"\x80\xff\xff\xff", b".wh.", b"{}"];
    for _ in 0..=rng.below(4) {
        let at = rng.below(bytes.len());
        match rng.below(6) {
            0 => bytes[at] = rng.below(256) as u8,
            1 => bytes.truncate(at.max(1)),
            2 => {
                let nasty = NASTY[rng.below(NASTY.len())];
                let end = (at + nasty.len()).min(bytes.len());
                bytes[at..end].copy_from_slice(&nasty[..end - at]);
            }
            // Target the first fields of a header: name, mode, owner, size, type and link.
            3 => {
                let at = (at / 512 * 512 + rng.below(260)).min(bytes.len() - 1);
                bytes[at] = rng.below(256) as u8;
            }
            4 => {
                let block = bytes[at / 512 * 512..].iter().take(512).copied().collect::<Vec<_>>();
                let to = rng.below(bytes.len()) / 512 * 512;
                bytes.splice(to..to, block);
            }
            _ => {
                let at = (at / 512 * 512 + 156).min(bytes.len() - 1);
                bytes[at] = b"0123456xgLKSV7"[rng.below(14)];
            }
        }
    }

    for block in bytes.as_chunks_mut::<512>().0 {
        if block[257..262] == *b"ustar" {
            let mut header = tar::Header::new_old();
            header.as_mut_bytes().copy_from_slice(block);
            header.set_cksum();
            block.copy_from_slice(header.as_bytes());
        }
    }
}

fn rich_layer() -> Tar {
    Tar::new()
        .directory("./", 0o755)
        .directory("a/", 0o755)
        .file("a/b", "body")
        .symlink("a/up", "../..")
        .symlink("out", "/a")
        .file("a/up/c", "c")
        .hard_link("a/d", "a/b")
        .xattr("user.x", b"y")
        .file("a/.wh.gone", "")
        .file("a/.wh..wh..opq", "")
        .entry(EntryType::Fifo, "fifo", "", b"", |_| {})
        .file("out/x", "x")
        .file("z", [7; 700])
}

#[test]
fn corrupt_archives_leave_nothing_behind() {
    let image = TestImage::plain();
    let archives = [image.docker_save(&["web"]), image.oci(&json!({ "io.containerd.image.name": "web:1" }))];
    let sandbox = Sandbox::new();
    let store = sandbox.store();

    for seed in 0..ARCHIVES {
        let mut rng = Rng::new(seed);
        let mut archive = archives[rng.below(2)].clone();
        corrupt(&mut archive, &mut rng);
        if rng.below(8) == 0 {
            archive = gzip(&archive);
        }

        let before = sandbox.blobs();
        match store.load(&archive[..]) {
            Ok(loaded) => {
                for image in loaded {
                    assert!(store.image(&image.digest).is_ok(), "seed {seed}");
                }
            }
            Err(_) => assert_eq!(sandbox.blobs(), before, "seed {seed}"),
        }
        sandbox.assert_tidy();
    }
}

/// The layers are corrupt but their digests are correct, as they would be in a malicious image.
#[test]
#[ignore = "needs root"]
fn corrupt_layers_stay_inside_the_store() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();

    let mut good = 0;
    let mut bad = 0;
    for seed in 0..LAYERS {
        let mut rng = Rng::new(seed);
        let mut layer = rich_layer().end();
        // The first layer is left intact and must be accepted.
        if seed > 0 {
            corrupt(&mut layer, &mut rng);
        }

        let image = TestImage::new([Tar::new().directory("a/", 0o700).end(), layer]);
        let digest = store.load(&image.docker_save(&["web"])[..]).unwrap()[0].digest;
        match store.unpack(&digest) {
            Ok(layers) => {
                good += 1;
                assert!(layers.iter().all(|layer| layer.starts_with(sandbox.store_path())), "seed {seed}");
            }
            Err(error) => {
                assert!(seed > 0, "{error:?}");
                bad += 1;
            }
        }

        sandbox.assert_tidy();
        store.remove(&digest).unwrap();
        store.prune(&Default::default()).unwrap();
    }

    println!("{good} unpacked, {bad} rejected");
    assert!(good > 0 && bad > 0);
}
