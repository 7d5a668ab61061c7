//! Finds the host process that is using a port, by reading `/proc`.

use std::fs;
use std::path::{Path, PathBuf};

use shoal_cluster::intent::model::service::network::{Outside, Protocol};

/// The states in `/proc/net` of a listening TCP socket and of an unconnected UDP socket.
const LISTENS: &str = "0A";
const UNCONNECTED: &str = "07";

/// Returns a message that names the process using a port and the command that shows it.
pub(super) fn of(outside: Outside) -> String {
    let (protocol, state, flag) = match outside.0 {
        Protocol::Udp => ("udp", UNCONNECTED, 'u'),
        _ => ("tcp", LISTENS, 't'),
    };
    let files = ["", "6"].map(|version| fs::read_to_string(format!("/proc/net/{protocol}{version}")));
    let sockets: Vec<String> = files.iter().flatten().flat_map(|table| sockets(table, outside.1, state)).collect();

    let process = process_with(&sockets).map_or_else(|| "another process".to_owned(), |name| format!("process {name}"));
    let command = format!("ss -ln{flag}p sport = :{}", outside.1);
    format!("{process} is using the port (see `{command}`); shoal opens the port as soon as it is free")
}

/// Returns the sockets with this port and state in a `/proc/net` table, named like the links in `/proc/PID/fd`.
fn sockets(table: &str, port: u16, state: &str) -> Vec<String> {
    let at = format!(":{port:04X}");
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let found = fields.get(1)?.ends_with(&at) && *fields.get(3)? == state;
        if found { Some(format!("socket:[{}]", fields.get(9)?)) } else { None }
    };
    table.lines().skip(1).filter_map(socket).collect()
}

/// Returns the name and id of a process that has one of these sockets open.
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
    fn listening_process_is_named() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("[::]:0").unwrap();
        let own = format!("({})", std::process::id());

        assert!(of((Protocol::Tcp, tcp.local_addr().unwrap().port())).contains(&own));
        assert!(of((Protocol::Udp, udp.local_addr().unwrap().port())).contains(&own));
        let free = of((Protocol::Tcp, 1));
        assert!(free.contains("another process") && free.contains("ss -lntp sport = :1"), "{free}");
    }
}
