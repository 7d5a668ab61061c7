//! The hello: the first thing that each end of a tunnel says.
//!
//! Input: a connection, this node's epoch and its lane. Output: the peer's. What follows them is of later releases.

use quinn::Connection;

use crate::tunnel::channel::Offer;

/// Length of a hello in bytes at most.
const BYTES_MAX: usize = 1024;
/// The first release insists on it, so it stays.
const VERSION: u8 = 1;

/// The hello could not be exchanged; the connection is of no use.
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

/// Sends our hello and waits for the peer's. Returns the peer's epoch, which differs after each of its restarts, and
/// its lane, if its release has one.
///
/// Only after this is the connection up: a TLS 1.3 client that was refused learns of it here, not in its handshake.
pub(crate) async fn exchange(
    connection: &Connection,
    epoch: u64,
    channel: Offer,
) -> Result<(u64, Option<Offer>), HelloError> {
    let send = async {
        let mut stream = connection.open_uni().await?;
        stream.write_all(&encode(epoch, channel)).await?;
        // Finishing a stream twice is the only error, and it is finished once.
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
    fn any_bytes_are_too_short_or_say_what_stands_in_them() {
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
