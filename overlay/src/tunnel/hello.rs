//! The hello, which is the first message that each side of a tunnel sends.
//!
//! It contains the node's epoch, its capabilities and its data channel offer. Trailing bytes are reserved for later
//! releases.

use quinn::Connection;

use crate::tunnel::channel::Offer;

const BYTES_MAX: usize = 1024;
/// Receivers ignore this byte.
const VERSION: u8 = 1;

// The bits of the flags byte.
const HAS_AES: u8 = 1;
const IS_FROM_SEARCH: u8 = 8;
const PREFERS_QUIC: u8 = 32;
/// Always set. Release 0.5.0 uses fragments, relays and idle notices only with peers that send these three bits.
const CAPABILITIES: u8 = 2 | 4 | 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// Changes when the sender restarts.
    pub(crate) epoch: u64,
    /// Whether the sender dialled this connection to replace a missing, broken or indirect path.
    pub(crate) is_from_search: bool,
    /// Whether the sender's offer applies only if the receiver prefers the data channel.
    pub(crate) prefers_quic: bool,
    /// `None` if the sender uses only QUIC.
    pub(crate) channel: Option<Offer>,
}

/// The hello exchange failed, and the connection cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HelloError {
    #[error("the connection was lost before the hello: {0}")]
    Connection(#[from] quinn::ConnectionError),
    #[error("the hello could not be sent: {0}")]
    Write(#[from] quinn::WriteError),
    #[error("the hello could not be read: {0}")]
    Read(#[from] quinn::ReadToEndError),
    #[error("the hello is too short")]
    Short,
}

/// Sends our hello and waits for the peer's hello.
///
/// The connection is usable only after this, because a TLS 1.3 client learns of a rejection only after its handshake.
pub(crate) async fn exchange(connection: &Connection, own: Hello) -> Result<Hello, HelloError> {
    let send = async {
        let mut stream = connection.open_uni().await?;
        stream.write_all(&encode(own)).await?;
        // This fails only if the stream was already finished.
        let _ = stream.finish();
        Ok::<_, HelloError>(())
    };
    let receive = async { decode(&connection.accept_uni().await?.read_to_end(BYTES_MAX).await?) };

    Ok(futures::try_join!(send, receive)?.1)
}

fn encode(hello: Hello) -> Vec<u8> {
    let mut flags = CAPABILITIES;
    if hello.channel.is_some_and(|channel| channel.has_aes) {
        flags |= HAS_AES;
    }
    if hello.is_from_search {
        flags |= IS_FROM_SEARCH;
    }
    if hello.prefers_quic {
        flags |= PREFERS_QUIC;
    }

    let id = hello.channel.as_ref().map_or(&[][..], |channel| &channel.id);
    [&[VERSION][..], &hello.epoch.to_be_bytes(), &[flags], id].concat()
}

fn decode(bytes: &[u8]) -> Result<Hello, HelloError> {
    let (&[_, epoch @ .., flags], rest) = bytes.split_first_chunk::<10>().ok_or(HelloError::Short)?;
    let channel = rest.first_chunk::<3>().map(|&id| Offer { id, has_aes: flags & HAS_AES != 0 });
    Ok(Hello {
        epoch: u64::from_be_bytes(epoch),
        is_from_search: flags & IS_FROM_SEARCH != 0,
        prefers_quic: flags & PREFERS_QUIC != 0,
        channel,
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::TestRunner;

    use super::*;

    #[test]
    fn hello_announces_all_capabilities() {
        let hello = Hello { epoch: 5, is_from_search: false, prefers_quic: false, channel: None };
        assert_eq!(encode(hello), [1, 0, 0, 0, 0, 0, 0, 0, 5, 0b1_0110]);
        assert_eq!(decode(&encode(hello)).unwrap(), hello);
    }

    #[test]
    fn decodes_arbitrary_bytes() {
        let check = |bytes: Vec<u8>| {
            let Ok(hello) = decode(&bytes) else {
                prop_assert!(bytes.len() < 10);
                return Ok(());
            };
            prop_assert_eq!(&hello.epoch.to_be_bytes(), &bytes[1..9]);
            prop_assert_eq!(hello.channel.is_some(), bytes.len() >= 13);
            if hello.channel.is_some() {
                let known = [&[VERSION], &bytes[1..9], &[(bytes[9] & 63) | CAPABILITIES], &bytes[10..13]].concat();
                prop_assert_eq!(encode(hello), known);
            }
            Ok(())
        };
        let bytes = prop_oneof![vec(any::<u8>(), 0..16), vec(any::<u8>(), 0..=BYTES_MAX)];
        TestRunner::deterministic().run(&bytes, check).unwrap();
    }
}
