//! Runs one health probe: a command in the container, an HTTP request or a TCP connection.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_api::timestamp::now_ms;
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_containers::{Exec, ExecSpec, Runtime};
use shoal_sys::error_chain::chain;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::INTERVAL_MS;

/// Probe output is truncated to this length, as in Docker.
pub const OUTPUT_BYTES_MAX: usize = 4096;
/// The maximum length of an HTTP status line.
const STATUS_LINE_BYTES_MAX: u64 = 1024;
/// How long to wait for a killed command to exit.
const KILL_TIMEOUT: Duration = Duration::from_millis(200);
/// The exit code that Docker records for a probe that could not start or timed out.
const NO_EXIT_CODE: i32 = -1;

/// The result of one probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Milliseconds since the Unix epoch.
    pub started_at_ms: u64,
    /// Milliseconds since the Unix epoch.
    pub ended_at_ms: u64,
    /// 0 if the container is healthy.
    pub exit_code: i32,
    /// The command's output or a description of the result, truncated to [`OUTPUT_BYTES_MAX`].
    pub output: String,
}

pub(super) async fn run(runtime: &Runtime, id: &str, addresses: Option<Addresses>, check: &HealthCheck) -> Probe {
    let started_at_ms = now_ms();
    let limit = Duration::from_millis(check.timeout_ms.unwrap_or(INTERVAL_MS));

    let (exit_code, output) = match &check.test {
        HealthTest::Command(command) => exec(runtime, id, command, limit).await,
        HealthTest::Http { port, path } => probe_addresses(addresses, *port, Some(path), limit).await,
        HealthTest::Tcp { port } => probe_addresses(addresses, *port, None, limit).await,
        // A resolved check has none of these tests.
        HealthTest::Shell(_) | HealthTest::Image | HealthTest::None => {
            (NO_EXIT_CODE, "the health check has no test".to_owned())
        }
    };

    Probe { started_at_ms, ended_at_ms: now_ms(), exit_code, output: truncate(output) }
}

/// Runs a command in the container and kills it if it exceeds the timeout.
async fn exec(runtime: &Runtime, key: &str, command: &[String], limit: Duration) -> (i32, String) {
    let spec = ExecSpec { args: command.to_vec(), ..ExecSpec::default() };
    let mut exec = match runtime.exec(key, &spec, None).await {
        Ok(exec) => exec,
        Err(error) => return (NO_EXIT_CODE, chain(&error)),
    };

    let mut output = Vec::new();
    let ended = timeout(limit, finish(&mut exec, &mut output)).await;
    let code = match ended {
        Ok(code) => code,
        Err(_) => {
            if let Err(error) = runtime.signal_exec(key, exec.pid, nix::sys::signal::Signal::SIGKILL as i32).await {
                tracing::debug!(error = chain(&error), "cannot kill a health check");
            }
            let _ = timeout(KILL_TIMEOUT, exec.exit()).await;
            output = format!("the health check took longer than {} ms", limit.as_millis()).into_bytes();
            NO_EXIT_CODE
        }
    };
    (code, String::from_utf8_lossy_owned(output))
}

/// Waits for a command to exit and returns its exit code. `output` receives stdout, followed by stderr.
async fn finish(exec: &mut Exec, output: &mut Vec<u8>) -> i32 {
    let Exec { stdout, stderr, .. } = exec;
    let (from_stdout, from_stderr) = tokio::join!(read(stdout), async {
        match stderr {
            Some(stderr) => read(stderr).await,
            None => Vec::new(),
        }
    });

    *output = [from_stdout, from_stderr].concat();
    exec.exit().await.code
}

/// Returns the beginning of a stream. The rest is read and discarded, so that the command does not block on it.
async fn read(from: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut buffer = [0; 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        let room = OUTPUT_BYTES_MAX.saturating_sub(kept.len());
        kept.extend_from_slice(&buffer[..length.min(room)]);
    }
    kept
}

/// Sends an HTTP request for `path`, or only connects if there is no path.
///
/// The task's addresses are tried in turn until one succeeds, because a program may listen on only IPv4 or only IPv6.
async fn probe_addresses(
    addresses: Option<Addresses>,
    port: u16,
    path: Option<&str>,
    limit: Duration,
) -> (i32, String) {
    let mut failures = Vec::new();
    let addresses: Vec<_> = addresses.iter().flat_map(|all| all.iter()).map(|ip| SocketAddr::new(ip, port)).collect();
    let tried = timeout(limit, async {
        for address in addresses {
            let attempt = match path {
                Some(path) => get(address, path).await,
                None => TcpStream::connect(address).await.map(|_| format!("connected to {address}")),
            };
            match attempt {
                Ok(found) => return Some(found),
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }
        None
    });

    match tried.await {
        Ok(Some(found)) => (0, found),
        Ok(None) => (1, failures.join("; ")),
        Err(_) => (NO_EXIT_CODE, format!("no response within {} ms", limit.as_millis())),
    }
}

/// Sends a GET request and returns the status line. Any status outside 200 to 399 is an error.
async fn get(address: SocketAddr, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: shoal/{}\r\nAccept: */*\r\nConnection: close\r\n\r\n",
        env!("CARGO_PKG_VERSION")
    );
    stream.write_all(request.as_bytes()).await?;

    let mut response = Vec::new();
    let mut head = stream.take(STATUS_LINE_BYTES_MAX);
    while !response.contains(&b'\n') && head.read_buf(&mut response).await? > 0 {}
    let line = response.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let line = String::from_utf8_lossy(line).trim().to_owned();

    match status_of(&line) {
        Some(200..=399) => Ok(line),
        Some(_) => Err(io::Error::other(format!("the response was {line:?}"))),
        None => Err(io::Error::other("the response is not HTTP")),
    }
}

fn status_of(line: &str) -> Option<u16> {
    let (version, rest) = line.split_once(' ')?;
    let status = rest.trim_start().split(' ').next()?;
    (version.starts_with("HTTP/1.") && status.len() == 3).then(|| status.parse().ok())?
}

fn truncate(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(OUTPUT_BYTES_MAX));
    text
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Probes a server that responds with `bytes` and returns the result.
    async fn probe_response(bytes: &'static [u8]) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 256];
            let length = stream.read(&mut request).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        });

        let found = get(address, "/healthz?x=1").await.map_err(|error| error.to_string());
        let request = serving.await.unwrap();
        assert!(request.starts_with("GET /healthz?x=1 HTTP/1.1\r\n") && request.ends_with("\r\n\r\n"), "{request:?}");
        found
    }

    #[tokio::test]
    async fn only_2xx_and_3xx_are_healthy() {
        assert_eq!(probe_response(b"HTTP/1.1 200 OK\r\n\r\nbody").await.unwrap(), "HTTP/1.1 200 OK");
        assert!(probe_response(b"HTTP/1.0 302 Found\r\n\r\n").await.is_ok());
        assert!(probe_response(b"HTTP/1.1 503 Service Unavailable\r\n\r\n").await.unwrap_err().contains("503"));
        for other in [&b"SSH-2.0-x\r\n"[..], b"", b"HTTP/1.1\r\n", b"HTTP/1.1 2000 x\r\n", &[b'x'; 5000]] {
            assert!(probe_response(other).await.is_err());
        }
    }
}
