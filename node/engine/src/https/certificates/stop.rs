//! The reasons why work with a CA or a DNS provider ends early.

use instant_acme::Problem;
use shoal_api::escape::short_line;
use shoal_cluster::CommandError;
use shoal_cluster::plan::certificates::FailureKind;
use shoal_sys::error_chain::chain;

use crate::driver::commands::ApplyError;

pub(super) const MESSAGE_BYTES_MAX: usize = 600;

#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    #[error("{}", short_line(.1, MESSAGE_BYTES_MAX))]
    Failed(FailureKind, String),
    #[error("the TXT record has not reached all name servers")]
    Waiting,
    /// Another manager has taken over, or this node cannot write. Nothing more is recorded.
    #[error("{0}")]
    Interrupted(ApplyError),
}

impl From<instant_acme::Error> for Stop {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Api(problem) if has_type(&problem, "rateLimited") => {
                temporary(format!("the CA refused the request because of a rate limit: {}", detail(&problem)))
            }
            instant_acme::Error::Api(problem) if has_type(&problem, "externalAccountRequired") => refused(
                "the CA requires external account binding: run `shoal cert config --eab-key-id ID --eab-secret SECRET`",
            ),
            instant_acme::Error::Api(problem) if is_temporary(&problem) => {
                temporary(format!("the CA has a temporary problem: {}", detail(&problem)))
            }
            instant_acme::Error::Api(problem) => refused(format!("the CA refused the request: {}", detail(&problem))),
            instant_acme::Error::Json(error) => temporary(format!("the server's response is not valid ACME: {error}")),
            other => temporary(format!("cannot reach the CA: {}", chain(&other))),
        }
    }
}

impl From<ApplyError> for Stop {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Refused(full @ CommandError::NoRoom { .. }) => temporary(full.to_string()),
            other => Self::Interrupted(other),
        }
    }
}

pub(super) fn temporary(message: impl Into<String>) -> Stop {
    Stop::Failed(FailureKind::Temporary, message.into())
}

pub(super) fn refused(message: impl Into<String>) -> Stop {
    Stop::Failed(FailureKind::Refused, message.into())
}

pub(super) fn has_type(problem: &Problem, name: &str) -> bool {
    problem.r#type.as_deref().and_then(|urn| urn.strip_prefix("urn:ietf:params:acme:error:")) == Some(name)
}

pub(super) fn is_temporary(problem: &Problem) -> bool {
    ["badNonce", "rateLimited", "serverInternal"].iter().any(|name| has_type(problem, name))
        || problem.status.is_some_and(|status| status == 429 || status >= 500 && status != 501)
}

pub(super) fn detail(problem: &Problem) -> String {
    let details = problem.detail.iter().chain(problem.subproblems.iter().filter_map(|it| it.detail.as_ref()));
    let details: Vec<&str> = details.map(String::as_str).collect();
    if details.is_empty() { problem.r#type.clone().unwrap_or_default() } else { details.join("; ") }
}
