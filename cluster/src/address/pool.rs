//! The IPv4 network from which all blocks and virtual addresses are allocated. It is chosen when the cluster is
//! created.

use core::fmt;
use core::net::Ipv4Addr;
use core::ops::Range;
use core::str::FromStr;

use super::BLOCK_PREFIX_V4;

/// A network of 4 to [`super::BLOCK_COUNT`] blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool {
    network: Ipv4Addr,
    prefix: u8,
}

impl Default for Pool {
    fn default() -> Self {
        Self { network: Ipv4Addr::new(10, 64, 0, 0), prefix: 10 }
    }
}

impl Pool {
    pub fn network(self) -> Ipv4Addr {
        self.network
    }

    /// Returns the prefix length.
    pub fn prefix(self) -> u8 {
        self.prefix
    }

    /// Returns the network address of a block, or `None` if the pool has no block with this number.
    pub fn block(self, number: u16) -> Option<Ipv4Addr> {
        (number < self.virtual_blocks().end).then(|| Ipv4Addr::from(u32::from(self.network) | u32::from(number) << 8))
    }

    /// Returns the blocks in the last quarter of the pool. They hold the virtual addresses of services, so nodes claim
    /// them last.
    pub fn virtual_blocks(self) -> Range<u16> {
        let count = 1 << (BLOCK_PREFIX_V4 - self.prefix);
        count / 4 * 3..count
    }

    /// Returns the address in the last quarter of the pool that the leading bits of `bits` select.
    pub fn virtual_address(self, bits: u32) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.network) | (3 << 30 | bits >> 2) >> self.prefix)
    }
}

impl FromStr for Pool {
    type Err = &'static str;

    /// Parses a network in CIDR notation. If it has more blocks than a cluster can use, only the first blocks are
    /// used.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text
            .split_once('/')
            .and_then(|(network, prefix)| Some((network.parse::<Ipv4Addr>().ok()?, prefix.parse().ok()?)));

        match parsed {
            Some((network, _)) if matches!(network.octets(), [0 | 127 | 224..=255, ..] | [169, ..]) => {
                Err("this address range is reserved: choose a private network, such as 172.20.0.0/14")
            }
            Some((network, prefix @ 8..=22_u8)) if u32::from(network) << prefix == 0 => {
                Ok(Self { network, prefix: prefix.max(Self::default().prefix) })
            }
            _ => Err("expected an IPv4 network address with a prefix from /8 to /22, such as 172.20.0.0/14"),
        }
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_stay_inside_the_pool() {
        let pool: Pool = "172.20.4.0/22".parse().unwrap();
        assert_eq!([3, 4].map(|number| pool.block(number)), [Some([172, 20, 7, 0].into()), None]);
        assert_eq!([0, u32::MAX].map(|bits| pool.virtual_address(bits).octets()), [[172, 20, 7, 0], [172, 20, 7, 255]]);
        assert_eq!(Pool::default().virtual_address(0x1234_5678).octets(), [10, 113, 0x23, 0x45]);

        assert_eq!("10.0.0.0/8".parse::<Pool>(), "10.0.0.0/10".parse());
        for wrong in ["", "10.0.0.0", "10.0.0.1/16", "10.0.0.0/23", "10.0.0.0/99", "127.0.0.0/16", "fd00::/16"] {
            assert!(wrong.parse::<Pool>().is_err(), "{wrong}");
        }
    }
}
