//! The HTTPS proxy of shoal. It terminates TLS, and sends each request to a task that is chosen by host name and path.
//!
//! The crate knows nothing about the cluster. A [`Proxy`] is given listening sockets, a [`Table`] and [`Credentials`],
//! and each of them can be replaced while it runs. The daemon runs the proxy in a [`process`] of its own, and talks to
//! it through the [`control`] protocol. See `docs/internals/https.md`.

mod attempt;
mod backend;
mod body;
mod challenge;
mod clients;
mod compress;
mod connection;
pub mod control;
mod credentials;
mod forward;
mod headers;
mod http1;
mod http2;
mod interim;
mod limits;
pub mod log;
mod metrics;
mod outliers;
mod pass_on;
mod passwords;
mod policy;
pub mod process;
mod proxy_protocol;
mod request;
mod routing;
mod server;
mod table;
mod target;
#[cfg(test)]
mod tests;
mod tls;
mod traffic;
mod upgrade;
mod workers;

pub use credentials::{Certificate, Credentials};
pub use limits::Limits;
pub use metrics::{LATENCY_BOUNDS_MS, ServiceMetrics};
pub use outliers::{FailingTask, Failure};
pub use server::{Proxy, Scheme};
pub use table::{Options, Route, Table, Task};
pub use traffic::{CanaryPeriod, Counts, Series, SeriesKey, Tally};
