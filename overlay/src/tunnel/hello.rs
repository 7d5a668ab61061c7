//! The hello, which is the first message that each side of a tunnel sends.
//!
//! It contains the node's epoch and its data channel offer. Trailing bytes are reserved for later releases.

use quinn::Connection;

use crate::tunnel::channel::Offer;

const BYTES_MAX: usize = 1024;
/// The first release rejects any other version, so this must not change.
const VERSION: u8 = 1;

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

/// Sends our hello and waits for the peer's hello. Returns the peer's epoch, which changes when it restarts, and its
/// channel offer, if its release supports data channels.
///
/// The connection is usable only after this, because a TLS 1.3 client learns of a rejection only after its handshake.
pub(crate) async fn exchange(
    connection: &Connection,
    epoch: u64,
    channel: Offer,
) -> Result<(u64, Option<Offer>), HelloError> {
    let send = async {
        let mut stream = connection.open_uni().await?;
        stream.write_all(&encode(epoch, channel)).await?;
        // This fails only if the stream was already finished.
        let _ = stream.finish();
        Ok::<_, HelloError>(())
    };
    let receive = async { decode(&connection.accept_uni().await?.read_to_end(BYTES_MAX).await?) };

    Ok(futures::try_join!(send, receive)?.1)
}

fn encode(epoch: u64, channel: Offer) -> Vec<u8> {
    [&[VERSION][..], &epoch.to_be_bytes(), &[channel.has_aes.into()], &channel.id].concat()
}

fn decode(bytes: &[u8]) -> Result<(u64, Option<Offer>), HelloError> {
    let (&[_, epoch @ ..], rest) = bytes.split_first_chunk::<9>().ok_or(HelloError::Short)?;
    let channel = rest.first_chunk::<4>().map(|&[flags, id @ ..]| Offer { id, has_aes: flags & 1 != 0 });
    Ok((u64::from_be_bytes(epoch), channel))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::TestRunner;

    use super::*;

    #[test]
    fn decodes_arbitrary_bytes() {
        let check = |bytes: Vec<u8>| {
            let Ok((epoch, channel)) = decode(&bytes) else {
                prop_assert!(bytes.len() < 9);
                return Ok(());
            };
            prop_assert_eq!(&epoch.to_be_bytes(), &bytes[1..9]);
            prop_assert_eq!(channel.is_some(), bytes.len() >= 13);
            if let Some(channel) = channel {
                let known = [&[VERSION], &bytes[1..9], &[bytes[9] & 1], &bytes[10..13]].concat();
                prop_assert_eq!(encode(epoch, channel), known);
            }
            Ok(())
        };
        let bytes = prop_oneof![vec(any::<u8>(), 0..16), vec(any::<u8>(), 0..=BYTES_MAX)];
        TestRunner::deterministic().run(&bytes, check).unwrap();
    }
}
