//! Reads how the servers of a network namespace treat their TCP clients.

use std::io;
use std::time::Duration;

use nix::libc;
use shoal_cluster::intent::model::service::network::Protocol;

use super::{
    DATAGRAM_BYTES_MAX, HEADER_BYTES, RESPONSE_BYTES, SocketTable, TCP_ESTABLISHED, TCP_LISTEN, attribute,
    parse_socket, request,
};

/// The state of a connection that only its other end has closed.
const TCP_CLOSE_WAIT: u32 = 1 << 8;
const INET_DIAG_INFO: u16 = 2;
/// The position of `idiag_ext` in a request.
const EXTENSIONS_OFFSET: usize = HEADER_BYTES + 2;
/// The positions of `idiag_rqueue` and `idiag_wqueue` in an `inet_diag_msg`.
const QUEUE_OFFSET: usize = 56;
const BACKLOG_OFFSET: usize = 60;
/// The positions of fields in a `tcp_info`.
const LAST_DATA_SENT_OFFSET: usize = 44;
const LAST_DATA_RECEIVED_OFFSET: usize = 52;
const DATA_SEGMENTS_IN_OFFSET: usize = 152;
const DATA_SEGMENTS_OUT_OFFSET: usize = 156;

/// The TCP statistics of a network namespace. They are much cheaper to read than its sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpCounters {
    /// The number of sockets at the moment.
    pub sockets: u64,
    /// The number of connections that clients have opened, including those that no process has accepted.
    pub opened: u64,
    /// The number of resets that were sent, either to refuse a connection or to end one.
    pub resets_sent: u64,
    /// The number of connections that a reset has ended.
    pub resets_of_connections: u64,
}

/// The connections that wait for a server to accept them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptQueue {
    pub port: u16,
    pub waiting: u32,
    /// The kernel ignores new clients while more than this number are waiting.
    pub backlog: u32,
}

impl TcpCounters {
    pub fn of_process(pid: i32) -> io::Result<Self> {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{pid}/net/{name}"));
        // The second file is missing if the kernel has no IPv6.
        let sockets = read("sockstat")? + read("sockstat6").unwrap_or_default().as_str();
        Self::parse(&read("snmp")?, &sockets).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(snmp: &str, sockstat: &str) -> Option<Self> {
        let mut lines = snmp.lines().filter_map(|line| line.strip_prefix("Tcp: "));
        let names = lines.next()?;
        let values = lines.next()?;
        let counter = |wanted: &str| -> Option<u64> {
            let (_, value) = names.split(' ').zip(values.split(' ')).find(|(name, _)| *name == wanted)?;
            value.parse().ok()
        };

        let mut sockets = 0;
        for line in sockstat.lines() {
            if let Some(rest) = line.strip_prefix("TCP: inuse ").or_else(|| line.strip_prefix("TCP6: inuse ")) {
                sockets += rest.split(' ').next()?.parse::<u64>().ok()?;
            }
        }
        Some(Self {
            sockets,
            opened: counter("PassiveOpens")?,
            resets_sent: counter("OutRsts")?,
            resets_of_connections: counter("EstabResets")?,
        })
    }
}

impl SocketTable {
    /// Returns the queue of each listening socket that is not bound to a loopback address.
    pub fn accept_queues(&self) -> io::Result<Vec<AcceptQueue>> {
        let mut queues = Vec::new();
        self.visit_tcp(TCP_LISTEN, |port, body| {
            if let Some((waiting, backlog)) = number(body, QUEUE_OFFSET).zip(number(body, BACKLOG_OFFSET)) {
                queues.push(AcceptQueue { port, waiting, backlog });
            }
        })?;
        Ok(queues)
    }

    /// Counts the clients of these ports that have sent data within `period` and closed their end, and that the server
    /// has neither answered nor disconnected.
    pub fn abandoned_connections(&self, ports: &[u16], period: Duration) -> io::Result<u64> {
        self.count_connections(TCP_CLOSE_WAIT, ports, |info| {
            let is_unanswered = number(info, DATA_SEGMENTS_OUT_OFFSET)? == 0;
            let has_request = number(info, DATA_SEGMENTS_IN_OFFSET)? > 0;
            Some(is_unanswered && has_request && age(info, LAST_DATA_RECEIVED_OFFSET)? <= period)
        })
    }

    /// Counts the open connections to these ports on which the server has sent data within `period`.
    pub fn answered_connections(&self, ports: &[u16], period: Duration) -> io::Result<u64> {
        self.count_connections(TCP_ESTABLISHED, ports, |info| {
            Some(number(info, DATA_SEGMENTS_OUT_OFFSET)? > 0 && age(info, LAST_DATA_SENT_OFFSET)? <= period)
        })
    }

    /// `matches` receives a connection's `tcp_info`, and returns `None` if that is too short.
    fn count_connections(&self, state: u32, ports: &[u16], matches: impl Fn(&[u8]) -> Option<bool>) -> io::Result<u64> {
        let mut count = 0;
        self.visit_tcp(state, |port, body| {
            let info = body.get(RESPONSE_BYTES..).and_then(|attributes| attribute(attributes, INET_DIAG_INFO));
            count += u64::from(ports.contains(&port) && info.and_then(&matches) == Some(true));
        })?;
        Ok(count)
    }

    /// Calls `visit` with the local port and the `inet_diag_msg` of each socket, except those on a loopback address.
    fn visit_tcp(&self, states: u32, mut visit: impl FnMut(u16, &[u8])) -> io::Result<()> {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        for family in [libc::AF_INET, libc::AF_INET6] {
            let mut request = request(Protocol::Tcp, states, family);
            request[EXTENSIONS_OFFSET] = 1 << (INET_DIAG_INFO - 1);

            self.dump(&request, &mut buffer, |body| {
                if let Some(socket) = parse_socket(Protocol::Tcp, body)
                    && !socket.address.to_canonical().is_loopback()
                {
                    visit(socket.port, body);
                }
            })?;
        }
        Ok(())
    }
}

fn number(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn age(info: &[u8], offset: usize) -> Option<Duration> {
    Some(Duration::from_millis(number(info, offset)?.into()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::process::Command;
    use std::time::Instant;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// Makes three clients give up, of which one has sent nothing, and answers a fourth client.
    fn observe_a_server() {
        const PERIOD: Duration = Duration::from_mins(10);

        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let script = "ip link set lo up && ip address add 192.0.2.1/32 dev lo";
        assert!(Command::new("sh").args(["-c", script]).status().unwrap().success());
        let listener = TcpListener::bind("192.0.2.1:80").unwrap();

        let _patient = TcpStream::connect("192.0.2.1:80").unwrap();
        let (mut served, _) = listener.accept().unwrap();
        served.write_all(b"answer").unwrap();
        for request in ["request", "request", ""] {
            TcpStream::connect("192.0.2.1:80").unwrap().write_all(request.as_bytes()).unwrap();
        }

        let table = SocketTable::open().unwrap();
        let started = Instant::now();
        while table.count_connections(TCP_CLOSE_WAIT, &[80], |_| Some(true)).unwrap() < 3 {
            assert!(started.elapsed() < Duration::from_secs(30));
        }
        assert_matches!(table.accept_queues().unwrap()[..], [AcceptQueue { port: 80, waiting: 3, backlog: 16.. }]);
        assert_eq!(table.abandoned_connections(&[80], PERIOD).unwrap(), 2);
        assert_eq!(table.abandoned_connections(&[81], PERIOD).unwrap(), 0);
        assert_eq!(table.answered_connections(&[80], PERIOD).unwrap(), 1);

        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(table.abandoned_connections(&[80], Duration::ZERO).unwrap(), 0);
        assert_eq!(table.answered_connections(&[80], Duration::ZERO).unwrap(), 0);
    }

    #[test]
    #[ignore = "needs root"]
    fn kernel_shows_waiting_and_abandoned_clients() {
        std::thread::spawn(observe_a_server).join().unwrap();
    }

    #[test]
    fn counters_are_found_by_name() {
        let snmp = "Ip: OutRsts\nIp: 9\nTcp: MaxConn PassiveOpens EstabResets OutRsts\nTcp: -1 7 2 3\n";
        let sockstat = "TCP: inuse 10 orphan 0\nUDP: inuse 5 mem 3\nTCP6: inuse 1\n";
        let expected = TcpCounters { sockets: 11, opened: 7, resets_sent: 3, resets_of_connections: 2 };
        assert_eq!(TcpCounters::parse(snmp, sockstat), Some(expected));
    }
}
