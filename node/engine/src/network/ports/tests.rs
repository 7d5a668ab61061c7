//! Tests published ports on this host, with plain sockets in place of tasks.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::service::network::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::choice::Backends;
use super::*;

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// An address that is reserved for documentation.
const ABSENT: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 77));

fn limited_to(address: Option<IpAddr>) -> ServedPort {
    let mut port = ServedPort::default();
    port.forwarded.address = address;
    port
}

/// Opens a free port and returns it with its loopback address.
fn open(ports: &Ports, protocol: Protocol, tasks: &[SocketAddr]) -> (Open, SocketAddr) {
    let free = bind(((protocol, 0), None)).unwrap().local_addr().unwrap().as_socket().unwrap().port();
    (ports.open(((protocol, free), None), Backends::to(tasks)).unwrap(), (LOCALHOST, free).into())
}

async fn echo(mut task: TcpStream) {
    let mut sent = Vec::new();
    task.read_to_end(&mut sent).await.unwrap();
    task.write_all(&sent).await.unwrap();
}

#[tokio::test]
async fn refusing_task_is_skipped_and_half_close_works() {
    let ports = Ports::default();
    let task = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let refuses = TcpListener::bind((LOCALHOST, 0)).await.unwrap().local_addr().unwrap();
    let (_open, at) = open(&ports, Protocol::Tcp, &[refuses, task.local_addr().unwrap()]);
    let sent = vec![7; 3 * 64 * 1024 + 1];

    for _ in 0..4 {
        let mut client = TcpStream::connect(at).await.unwrap();
        let echoing = tokio::spawn(echo(task.accept().await.unwrap().0));
        let (mut from, mut to) = client.split();
        let all = async {
            to.write_all(&sent).await.unwrap();
            to.shutdown().await.unwrap();
        };

        let mut echoed = Vec::new();
        let (_, length) = tokio::join!(all, from.read_to_end(&mut echoed));
        assert_eq!((length.unwrap(), &echoed), (sent.len(), &sent));
        echoing.await.unwrap();
    }
}

#[tokio::test]
async fn connection_outlives_port_but_not_task() {
    let ports = Ports::default();
    let task = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let (port, at) = open(&ports, Protocol::Tcp, &[task.local_addr().unwrap()]);
    let connect = async || {
        let client = TcpStream::connect(at).await.unwrap();
        (client, task.accept().await.unwrap().0)
    };

    let (mut client, _silent) = connect().await;
    port.backends.send(Arc::new(Backends::to(&[]))).unwrap();
    let ended = timeout(Duration::from_secs(10), client.read(&mut [0])).await.unwrap();
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset);

    port.backends.send(Arc::new(Backends::to(&[task.local_addr().unwrap()]))).unwrap();
    let (mut client, mut other) = connect().await;
    drop(port);
    other.write_all(b"on").await.unwrap();
    assert_eq!(client.read_u16().await.unwrap(), u16::from_be_bytes(*b"on"));
}

#[tokio::test]
async fn udp_client_sticks_to_a_healthy_task() {
    let ports = Ports::default();
    let mut buffer = [0; 9];
    let tasks = [UdpSocket::bind((LOCALHOST, 0)).await.unwrap(), UdpSocket::bind((LOCALHOST, 0)).await.unwrap()];
    let addresses = tasks.each_ref().map(|task| task.local_addr().unwrap());
    let (port, at) = open(&ports, Protocol::Udp, &addresses);

    let client = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    client.connect(at).await.unwrap();
    client.send(b"first").await.unwrap();
    let (chosen, other) = tokio::select! {
        ready = tasks[0].readable() => { ready.unwrap(); (0, 1) }
        ready = tasks[1].readable() => { ready.unwrap(); (1, 0) }
    };

    let (_, from) = tasks[chosen].recv_from(&mut buffer).await.unwrap();
    client.send(b"again").await.unwrap();
    assert_eq!(tasks[chosen].recv_from(&mut buffer).await.unwrap(), (5, from));
    tasks[chosen].send_to(b"answer", from).await.unwrap();
    assert_eq!(client.recv(&mut buffer).await.unwrap(), 6);

    port.backends.send(Arc::new(Backends::to(&addresses[other..=other]))).unwrap();
    client.send(b"moved").await.unwrap();
    assert_eq!(tasks[other].recv_from(&mut buffer).await.unwrap().0, 5);

    port.backends.send(Arc::new(Backends::to(&addresses[other..=other]).allowing_nobody())).unwrap();
    client.send(b"banned").await.unwrap();
    assert!(timeout(Duration::from_millis(200), tasks[other].recv_from(&mut buffer)).await.is_err());
}

#[tokio::test]
async fn suspended_connection_loses_no_data() {
    let ports = Ports::default();
    let task = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let (_open, at) = open(&ports, Protocol::Tcp, &[task.local_addr().unwrap()]);
    let mut client = TcpStream::connect(at).await.unwrap();
    let mut server = task.accept().await.unwrap().0;

    // This is more than the sockets can hold, so the proxy is interrupted in the middle of the data.
    let sent: Vec<u8> = (0..32 << 20).map(|at: u32| (at % 251) as u8).collect();
    let sending = async {
        client.write_all(&sent).await.unwrap();
        client.shutdown().await.unwrap();
    };
    let receiving = async {
        let mut received = vec![server.read_u8().await.unwrap()];
        ports.finish().await;
        let splice = ports.connections.suspended.lock().pop().unwrap();
        tokio::spawn(async move { splice.run(std::future::pending()).await });

        server.read_to_end(&mut received).await.unwrap();
        received
    };
    assert!(tokio::join!(sending, receiving).1 == sent);
}

#[tokio::test]
async fn new_port_can_be_checked_without_opening_it() {
    let ports = Ports::default();
    let own = NodeId([1; 32]);
    let other_process = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let outside = (Protocol::Tcp, other_process.local_addr().unwrap().port());
    let wanted = [(outside, ServedPort::default())].into();
    assert!(ports.follow(&own, &wanted, false).is_empty());

    drop(other_process);
    for (may_open, listening) in [(false, 0), (true, 1)] {
        assert_eq!(ports.follow(&own, &wanted, may_open), [outside].into());
        assert_eq!(ports.listening().len(), listening);
    }
    assert!(ports.closed().is_empty());
}

#[tokio::test]
async fn port_changes_its_address_at_once() {
    let ports = Ports::default();
    let outside = (Protocol::Tcp, open(&ports, Protocol::Tcp, &[]).1.port());
    for address in [None, Some(LOCALHOST), Some(ABSENT), None] {
        let wanted = [(outside, limited_to(address))].into();
        assert_eq!(ports.follow(&NodeId([1; 32]), &wanted, true), [outside].into());
        assert_eq!(limit_of(ports.listening()[0]), address);
    }
}

#[tokio::test]
async fn busy_port_is_no_fault_on_a_node_without_its_address() {
    let other_process = bind(((Protocol::Tcp, 0), None)).unwrap();
    let (outside, _) = binding_of(&other_process).unwrap();

    let ports = Ports::default();
    for (address, is_fault) in [(LOCALHOST, true), (ABSENT, false)] {
        assert!(ports.follow(&NodeId([1; 32]), &[(outside, limited_to(Some(address)))].into(), true).is_empty());
        assert_eq!(ports.closed().contains(&outside), is_fault);
        assert_eq!(ports.taken((outside, Some(address))).is_some(), is_fault);
    }
}

#[test]
fn next_daemon_recognizes_a_port_with_an_address() {
    let socket = bind(((Protocol::Udp, 0), Some(ABSENT))).unwrap();
    assert_eq!(binding_of(&socket).unwrap().1, Some(ABSENT));
}
