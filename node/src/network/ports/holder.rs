//! Who has a port: the process of this host that listens there, as far as the kernel tells.

use std::fs;
use std::path::{Path, PathBuf};

use shoal_cluster::intent::model::service::network::{Outside, Protocol};

/// The state of a TCP socket that listens, and of a UDP socket without a peer, in `/proc/net`.
const LISTENS: &str = "0A";
const UNCONNECTED: &str = "07";

/// Says who has a port, and how to see it.
pub(super) fn of(outside: Outside) -> String {
    let (protocol, state, flag) = match outside.0 {
        Protocol::Udp => ("udp", UNCONNECTED, 'u'),
        _ => ("tcp", LISTENS, 't'),
    };
    let files = ["", "6"].map(|version| fs::read_to_string(format!("/proc/net/{protocol}{version}")));
    let sockets: Vec<String> = files.iter().flatten().flat_map(|table| sockets(table, outside.1, state)).collect();
    let process = process_with(&sockets).map_or_else(|| "another process".to_owned(), |name| format!("process {name}"));
    let see = format!("`ss -ln{flag}p sport = :{}` shows it", outside.1);
    format!("{process} has the port ({see}); it is opened as soon as it is free")
}

/// Returns the sockets in a table of `/proc/net` that have this port and state, as links to them are named.
fn sockets(table: &str, port: u16, state: &str) -> Vec<String> {
    let at = format!(":{port:04X}");
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let found = fields.get(1)?.ends_with(&at) && *fields.get(3)? == state;
        found.then(|| Some(format!("socket:[{}]", fields.get(9)?))).flatten()
    };
    table.lines().skip(1).filter_map(socket).collect()
}

/// Returns name and number of a process that has one of these sockets.
fn process_with(sockets: &[String]) -> Option<String> {
    let has = |process: &Path| {
        let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
        files
            .filter_map(|file| fs::read_link(file.path()).ok())
            .any(|link| sockets.iter().any(|one| link == Path::new(one)))
    };
    let is_process = |path: &PathBuf| path.file_name().is_some_and(|name| name.as_encoded_bytes()[0].is_ascii_digit());
    let mut processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path()).filter(is_process);
    let process = processes.find(|process| has(process))?;
    let name = fs::read_to_string(process.join("comm")).ok()?;
    Some(format!("{} ({})", name.trim(), process.file_name()?.to_string_lossy()))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn the_process_that_listens_is_named() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("[::]:0").unwrap();
        let own = format!("({})", std::process::id());
        assert!(of((Protocol::Tcp, tcp.local_addr().unwrap().port())).contains(&own));
        assert!(of((Protocol::Udp, udp.local_addr().unwrap().port())).contains(&own));
        let free = of((Protocol::Tcp, 1));
        assert!(free.contains("another process") && free.contains("ss -lntp sport = :1"), "{free}");
    }
}
