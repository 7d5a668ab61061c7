//! The limits and timeouts of the proxy. `docs/reference/https.md#limits` lists them for users.

use std::time::Duration;

/// The maximum size of a request line with its headers.
pub(crate) const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of concurrent requests on one HTTP/2 connection, from a client or to a task.
pub(crate) const STREAMS_MAX: u32 = 100;
/// The number of bytes of one HTTP/2 stream that the proxy accepts before it has passed them on.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 512 * 1024;

/// The limits that tests shorten.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of client connections. Further clients wait in the kernel's queue.
    pub connections: usize,
    /// The maximum number of connections from one IPv4 address or IPv6 /64, unless it is a trusted proxy.
    pub connections_per_client: usize,
    /// The maximum number of open requests of such a client. Each of them can need a connection to a task.
    pub requests_per_client: usize,
    /// The time for the TLS handshake, and then again for the headers of the first request.
    pub first_request: Duration,
    /// The time between the end of a response and the end of the next request's headers.
    pub idle: Duration,
    /// How long a client may pause while it sends a request body or reads a response.
    pub stall: Duration,
    /// How long a request waits for a task that accepts a connection.
    pub wait_for_task: Duration,
    /// The time for one attempt to connect to a task.
    pub connect: Duration,
    /// How long a failing task gets no requests when it is ejected for the first time.
    pub ejection: Duration,
    /// How long a silent task has to respond after its client has left, before the request counts as a hang.
    pub hang: Duration,
    /// How long a client must wait for the headers of a response, so that the request is logged as slow.
    pub slow: Duration,
    /// How long a task has to answer `Expect: 100-continue` before it gets the body anyway.
    pub expect: Duration,
    /// How long a retiring proxy keeps an idle connection open, so that a request that is on its way is not lost.
    pub retire_idle: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 32_768,
            connections_per_client: 4_096,
            requests_per_client: 4_096,
            first_request: Duration::from_secs(10),
            idle: Duration::from_secs(75),
            stall: Duration::from_mins(1),
            wait_for_task: Duration::from_secs(10),
            connect: Duration::from_secs(2),
            ejection: Duration::from_secs(5),
            hang: Duration::from_secs(15),
            slow: Duration::from_secs(1),
            expect: Duration::from_secs(1),
            retire_idle: Duration::from_secs(2),
        }
    }
}
