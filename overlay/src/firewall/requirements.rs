//! Checks that the kernel and `nft` are recent enough for the firewall rules.

use super::nft::{self, NftError};

const KERNEL_MIN: [u32; 3] = [5, 10, 0];
const NFT_MIN: [u32; 3] = [0, 9, 8];

/// Returns a finding with advice if the kernel or `nft` is too old.
pub fn outdated_software() -> Vec<String> {
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    findings(kernel.trim(), &nft::run(&["--version"], "").unwrap_or_default())
}

/// Returns `true` if the program `nft` is installed.
pub fn has_nft() -> bool {
    nft::run(&["--version"], "") != Err(NftError::Missing)
}

/// `kernel` is a release such as `6.1.0-18-amd64`, and `nft` is the output of `nft --version`.
fn findings(kernel: &str, nft: &str) -> Vec<String> {
    let mut findings = Vec::new();
    if version(kernel).is_some_and(|version| version < KERNEL_MIN) {
        let [major, minor, _] = KERNEL_MIN;
        findings.push(format!("Linux {kernel} is too old: upgrade the kernel to {major}.{minor} or newer"));
    }

    let nft = nft.split_whitespace().find_map(|word| word.strip_prefix('v')).unwrap_or_default();
    if version(nft).is_some_and(|version| version < NFT_MIN) {
        let [major, minor, patch] = NFT_MIN;
        findings
            .push(format!("nft {nft} is too old: upgrade the package nftables to {major}.{minor}.{patch} or newer"));
    }
    findings
}

fn version(text: &str) -> Option<[u32; 3]> {
    let mut numbers = text.split(|character: char| !character.is_ascii_digit()).map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next().flatten().unwrap_or(0)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_old_versions() {
        for (kernel, nft) in [("5.10.0-28-amd64", "nftables v0.9.8 (E.D.S.)"), ("6.12+", "nftables v1.0.2"), ("", "")] {
            assert_eq!(findings(kernel, nft), [""; 0]);
        }
        assert_eq!(
            findings("5.4.0-216-generic", "nftables v0.9.3 (Topsy)"),
            [
                "Linux 5.4.0-216-generic is too old: upgrade the kernel to 5.10 or newer",
                "nft 0.9.3 is too old: upgrade the package nftables to 0.9.8 or newer"
            ]
        );
    }
}
