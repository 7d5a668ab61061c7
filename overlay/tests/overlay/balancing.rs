//! Measures the cost of thousands of services for a node and its connections.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use shoal_cluster::reports::listening::Families;
use shoal_overlay::{Backend, ForwardedPort, Phase, Policy, VirtualService, VirtualServices};

use super::*;

const TIMES: u32 = 3000;

/// The number of a service, and the node and addresses of each of its tasks.
type Service = (u32, Vec<(NodeId, Addresses)>);

/// Applies `services`, each with a virtual address and a published port. Returns how long it took to load the rules.
fn set(overlay: &Overlay, services: &[Service]) -> Duration {
    let mut virtual_services = VirtualServices::default();
    for (number, tasks) in services {
        virtual_services.services.push(VirtualService {
            address: Addresses {
                v4: Some((0x0a70_0000 + number).into()),
                v6: (0xfd << 120 | u128::from(*number)).into(),
            },
            tasks: tasks.iter().map(|(_, task)| (*task, Families::BOTH)).collect(),
            has_sessions: false,
            waits: false,
        });

        let backend =
            |&(node, addresses)| Backend { node, addresses, port: 80, families: Families::BOTH, phase: Phase::Ready };
        let backends = tasks.iter().map(backend).collect();
        let port = ForwardedPort { backends, is_held: true, open: Families::BOTH, ..ForwardedPort::default() };
        virtual_services.ports.insert((6, 10_000 + *number as u16), port);
    }

    let started = Instant::now();
    overlay.set_policy(Policy { own: block(0), tasks: Default::default(), services: Vec::new(), virtual_services });
    block_on(overlay.policy_applied());
    assert_eq!(overlay.warnings(), [""; 0]);
    started.elapsed()
}

fn kernel_kibibytes() -> i64 {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
    meminfo.split_whitespace().skip_while(|word| *word != "SUnreclaim:").nth(1).unwrap().parse().unwrap()
}

/// Returns the microseconds per new connection and per round trip. One thread acts as both client and server.
fn costs(server: &TcpListener, to: SocketAddr) -> [f64; 2] {
    let median = |work: &mut dyn FnMut()| {
        let mut took: Vec<_> = (0..TIMES).map(|_| (Instant::now(), work()).0.elapsed()).collect();
        took.sort_unstable();
        took[took.len() / 2].as_secs_f64() * 1e6
    };
    let connect = || [TcpStream::connect(to).unwrap(), server.accept().unwrap().0];
    let open = connect();
    let pass =
        |from: usize| (&open[from]).write_all(b"x").and_then(|()| (&open[1 - from]).read_exact(&mut [0])).unwrap();
    [median(&mut || drop(connect())), median(&mut || (0..2).for_each(pass))]
}

#[test]
#[ignore = "a benchmark"]
fn figures_of_many_services() {
    for count in [1000, 5000] {
        let pair = Pair::new();
        let (client, _) = pair.task(0, 2);
        let (server, at) = pair.task(0, 3);
        let task = |number: u32| (node(1), block(1 + (number / 250) as u8).host(2 + (number % 250) as u8));
        let mut all: Vec<_> = (1..count).map(|one| (one, (one * 10..one * 10 + 10).map(task).collect())).collect();

        std::thread::sleep(Duration::from_secs(3));
        let before = kernel_kibibytes();
        let load = set(pair.node(0), &all);
        std::thread::sleep(Duration::from_secs(2));
        all.push((0, vec![(node(0), at)]));
        let memory = (kernel_kibibytes() - before) / 1024;
        let change = set(pair.node(0), &all);
        println!("{count} services: load {load:.2?}, one change {change:.0?}, {memory} MiB of the kernel");

        let task = at.v4.unwrap();
        let server = Arc::new(server.run(|| TcpListener::bind("0.0.0.0:80").unwrap()));
        let rule = format!("type nat hook prerouting priority -101; tcp dport 81 dnat to {task}:80;");
        let plain = format!("table ip plain {{ chain in {{ {rule} }}; }}");
        assert!(pair.hosts[0].run(move || Command::new("nft").arg(plain).status()).unwrap().success());

        let mut plain = None;
        for (way, to) in [
            ("plain DNAT", (UNDERLAY[0], 81)),
            ("direct", (task, 80)),
            ("virtual address", (Ipv4Addr::new(10, 112, 0, 0), 80)),
            ("published port", (UNDERLAY[0], 10_000)),
        ] {
            let server = Arc::clone(&server);
            let work = move || costs(&server, to.into());
            let [new, trip] = if way == "published port" { pair.hosts[1].run(work) } else { client.run(work) };
            let ratio = new / *plain.get_or_insert(new);
            println!(
                "  {way:16} {:6.0} connections/s, {new:5.1} us each ({ratio:.2} x plain DNAT), round trip {trip:.1} us",
                1e6 / new
            );
        }
    }
}
