//! Classifies and describes failed dials.

use std::error::Error;
use std::io;

use libp2p::swarm::DialError;

use super::handshake::HandshakeError;

/// Returns `true` if the node's process is gone: either the connection was refused or another node answered.
pub(super) fn is_refusal(error: &DialError) -> bool {
    match error {
        DialError::WrongPeerId { .. } => true,
        DialError::Transport(failures) => {
            !failures.is_empty() && failures.iter().all(|(_, failure)| causes(failure).any(is_connection_refused))
        }
        DialError::LocalPeerId { .. }
        | DialError::NoAddresses
        | DialError::DialPeerConditionFalse(_)
        | DialError::Aborted
        | DialError::Denied { .. } => false,
    }
}

fn is_connection_refused(error: &(dyn Error + 'static)) -> bool {
    matches!(error.downcast_ref(), Some(HandshakeError::OtherNode))
        || error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns the root causes of a failed dial as text.
pub(super) fn reason_of(error: &DialError) -> String {
    match error {
        DialError::Transport(failures) => {
            let innermost = |failure| causes(failure).last().map(ToString::to_string);
            let reasons: Vec<String> = failures.iter().filter_map(|(_, failure)| innermost(failure)).collect();
            reasons.join(", ")
        }
        other => other.to_string(),
    }
}

/// Returns an error and all its sources.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    let mut next = Some(error);
    std::iter::from_fn(move || {
        let error = next?;
        next = error.source();
        Some(error)
    })
}
