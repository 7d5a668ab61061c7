//! `shoal whoami` is the small web server in the demo's image. Its page shows which task served the request.
//!
//! The page consists of `name: value` lines with the variables that the executor sets. With `--get URL` the program is
//! an HTTP client instead, which the demo runs inside a container. It uses plain threads and blocking sockets so that
//! it starts in a millisecond, and `main` calls it before any other setup. All input from clients has a limit.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::sys::signal::{SigSet, Signal};

/// The name of the program in the image.
pub const NAME: &str = "whoami";
/// The lines of the page, each with the environment variable that the executor sets for it.
const LINES: [(&str, &str); 5] = [
    ("node", "SHOAL_NODE"),
    ("service", "SHOAL_SERVICE"),
    ("task", "SHOAL_TASK"),
    ("slot", "SHOAL_SLOT"),
    ("addresses", "SHOAL_ADDRESSES"),
];
/// Maximum size of a request's start line and headers.
const HEAD_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of a response that the client reads.
const RESPONSE_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum number of concurrent connections. Further connections are closed.
const CONNECTIONS_MAX: usize = 64;
/// Timeout for reading a request and for writing a response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const USAGE: &str = "usage: whoami [--listen ADDRESS:PORT] | whoami --get|--get-each http://HOST[:PORT]/[PATH]";

/// Returns the arguments for [`run`] if the program name or the first argument is `whoami`.
pub fn arguments(mut all: impl Iterator<Item = OsString>) -> Option<Vec<OsString>> {
    let called = all.next()?;
    let mut rest: Vec<OsString> = all.collect();
    if Path::new(&called).file_name().is_some_and(|name| name == NAME) {
        return Some(rest);
    }
    (rest.first()? == NAME).then(|| rest.split_off(1))
}

/// Runs the server until it receives a signal, or the client until it has a response.
#[expect(clippy::print_stdout, clippy::print_stderr, reason = "the command's output")]
pub fn run(arguments: &[OsString]) -> ExitCode {
    let arguments: Option<Vec<&str>> = arguments.iter().map(|argument| argument.to_str()).collect();
    let done = match arguments.as_deref() {
        Some([]) => serve(None),
        Some(["--listen", address]) => {
            address.parse().map_err(io::Error::other).and_then(|address| serve(Some(address)))
        }
        Some(["--get", url]) => get(url).map(|body| print!("{body}")),
        Some(["--get-each", url]) => get_each(url).map(|bodies| print!("{bodies}")),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, USAGE)),
    };

    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("whoami: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Fetches a page over HTTP and returns its body. Tries each address of the host until one responds.
///
/// # Errors
/// Returns the error of the last address if no address responds, or an error if the status is not 200. The message
/// includes the URL.
pub fn get(url: &str) -> io::Result<String> {
    let error_for = |what: &str| io::Error::other(format!("{url}: {what}"));
    let (authority, path, addresses) = target(url)?;
    let mut last = error_for("the name has no address");
    for address in addresses {
        match get_from(address, authority, path) {
            Ok(response) => {
                return body_of(&response)
                    .map(str::to_owned)
                    .ok_or_else(|| error_for("the response status is not 200"));
            }
            Err(error) => last = error_for(&format!("{address}: {error}")),
        }
    }
    Err(last)
}

/// Fetches a page from each address of the host. Returns the bodies, each followed by an empty line.
fn get_each(url: &str) -> io::Result<String> {
    let error_for = |what: &str| io::Error::other(format!("{url}: {what}"));
    let (authority, path, addresses) = target(url)?;

    let mut pages = String::new();
    for address in addresses {
        let response = get_from(address, authority, path).map_err(|error| error_for(&format!("{address}: {error}")))?;
        pages.push_str(body_of(&response).ok_or_else(|| error_for("the response status is not 200"))?);
        pages.push('\n');
    }
    Ok(pages)
}

/// Returns the authority, path and resolved addresses of a URL.
///
/// The addresses are rotated by an arbitrary amount. The system resolver sorts the nearest address first (RFC 6724 §6,
/// rule 9), so without the rotation a task would always connect to itself.
fn target(url: &str) -> io::Result<(&str, &str, Vec<SocketAddr>)> {
    let error_for = |what: &str| io::Error::other(format!("{url}: {what}"));
    let rest = url.strip_prefix("http://").ok_or_else(|| error_for("not an http:// address"))?;
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let bare_ipv6 = authority.starts_with('[') && authority.ends_with(']');
    let with_port =
        if bare_ipv6 || !authority.contains(':') { format!("{authority}:80") } else { authority.to_owned() };
    let mut addresses: Vec<SocketAddr> =
        with_port.to_socket_addrs().map_err(|error| error_for(&error.to_string()))?.collect();

    let turn = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.subsec_nanos() as usize / 1_000);
    let first = turn % addresses.len().max(1);
    addresses.rotate_left(first);
    Ok((authority, path, addresses))
}

fn get_from(address: SocketAddr, authority: &str, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let head = format!("GET /{path} HTTP/1.1\r\nHost: {authority}\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes())?;
    let mut response = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response)?;
    Ok(response)
}

/// Returns the body of a response with status 200.
fn body_of(response: &str) -> Option<&str> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    (head.split(' ').nth(1)? == "200").then_some(body)
}

/// Serves requests until SIGTERM or SIGINT. The first process of a container has no default action for these signals,
/// so the main thread waits for them.
fn serve(address: Option<SocketAddr>) -> io::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block()?;
    let listener = match address {
        Some(address) => TcpListener::bind(address)?,
        None => TcpListener::bind((Ipv6Addr::UNSPECIFIED, 80))
            .or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)))?,
    };

    let page = Arc::new(page(|name| std::env::var(name).ok()));
    std::thread::Builder::new().name("accept".to_owned()).spawn(move || accept(&listener, &page))?;
    signals.wait()?;
    Ok(())
}

fn accept(listener: &TcpListener, page: &Arc<String>) {
    let open = Arc::new(AtomicUsize::new(0));
    loop {
        let Ok((stream, _)) = listener.accept() else {
            // The process is out of file descriptors. Some are released when open connections time out.
            std::thread::sleep(Duration::from_millis(20));
            continue;
        };

        let page = Arc::clone(page);
        if open.fetch_add(1, Ordering::SeqCst) >= CONNECTIONS_MAX {
            open.fetch_sub(1, Ordering::SeqCst);
            continue;
        }

        let counted = Arc::clone(&open);
        let serving = std::thread::Builder::new().stack_size(64 * 1024).spawn(move || {
            // A client that disconnects early is not an error.
            let _ = respond(&stream, &page);
            counted.fetch_sub(1, Ordering::SeqCst);
        });
        if serving.is_err() {
            open.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

/// Responds to one request.
fn respond(mut stream: &TcpStream, page: &str) -> io::Result<()> {
    stream.set_write_timeout(Some(TIMEOUT))?;
    let head = read_head(stream)?;

    let (status, body) = match head.as_deref().map(|head| head.split(' ').next()) {
        None => ("431 Request Header Fields Too Large", "the request is too long\n"),
        Some(Some("GET")) => ("200 OK", page),
        Some(Some("HEAD")) => ("200 OK", ""),
        Some(_) => ("405 Method Not Allowed", "only GET and HEAD are supported\n"),
    };
    let length = if status == "200 OK" { page.len() } else { body.len() };
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}

/// Reads the start line and headers of a request. Returns `None` if they are too long.
fn read_head(mut stream: &TcpStream) -> io::Result<Option<String>> {
    let deadline = Instant::now() + TIMEOUT;
    let mut head = Vec::new();
    let mut chunk = [0; 1024];

    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(left))?;
        match stream.read(&mut chunk) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            count => head.extend_from_slice(&chunk[..count?]),
        }
        if head.len() > HEAD_BYTES_MAX {
            return Ok(None);
        }
    }
    Ok(Some(String::from_utf8_lossy_owned(head)))
}

/// Builds the page from the task's environment variables and the hostname.
fn page(variable: impl Fn(&str) -> Option<String>) -> String {
    let hostname = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    let lines = LINES.map(|(name, key)| (name, variable(key).unwrap_or_else(|| "unknown".to_owned())));
    let lines = lines.into_iter().chain([("hostname", hostname)]);
    lines.map(|(name, value)| format!("{name}: {value}\n")).collect()
}

/// Returns the value of the line `name` in a page.
pub fn line<'a>(page: &'a str, name: &str) -> Option<&'a str> {
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback");
        let address = listener.local_addr().expect("bound");
        let page = page(|name| (name == "SHOAL_NODE").then(|| "n1".to_owned()));
        std::thread::spawn(move || accept(&listener, &Arc::new(page)));
        address
    }

    fn raw(address: SocketAddr, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(address).expect("connected");
        // The server may respond and close the connection before it has read the whole request.
        let _ = stream.write_all(request);
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response);
        response
    }

    #[test]
    fn page_identifies_the_task() {
        let body = get(&format!("http://{}/", server())).expect("a page");
        assert_eq!((line(&body, "node"), line(&body, "task")), (Some("n1"), Some("unknown")));
        assert!(line(&body, "hostname").is_some());
        assert_eq!(get_each(&format!("http://{}/", server())).expect("pages"), format!("{body}\n"));
    }

    #[test]
    fn server_survives_invalid_requests() {
        let address = server();
        assert!(raw(address, b"DELETE / HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 405 "));
        assert!(raw(address, &[b'x'; 9 * 1024]).starts_with("HTTP/1.1 431 "));
        assert!(raw(address, b"HEAD / HTTP/1.1\r\n\r\n").ends_with("\r\n\r\n"));
        assert!(raw(address, b"GET / HTTP/1.1\r\n\r\n").contains("node: n1"));
    }

    #[test]
    fn selected_by_name_or_first_argument() {
        let arguments = |line: &str| arguments(line.split(' ').map(OsString::from));
        assert_eq!(arguments("/bin/whoami --listen x"), Some(vec!["--listen".into(), "x".into()]));
        assert_eq!(arguments("shoal whoami"), Some(vec![]));
        assert_eq!((arguments("shoal up"), arguments("shoal")), (None, None));
    }

    #[test]
    fn errors_include_the_url() {
        for url in ["https://web/", "web", "http://127.0.0.1:1/"] {
            assert!(get(url).is_err_and(|error| error.to_string().contains(url)), "{url}");
        }
    }
}
