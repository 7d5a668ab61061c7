//! Checks that a replaced task skips its stop delay if nothing uses it, and only then.

use super::*;
use crate::support::dns;

const HEALTH: &str = "--health-tcp 80 --health-start-interval 100ms --health-start-period 1m";

pub(crate) fn only_unused_tasks_stop_early(lab: &mut Lab) -> Result<()> {
    update_loses_no_request(lab)?;
    let [first, _, last] = &lab.hosts.hosts[..] else { unreachable!("the cluster has three hosts") };

    let services = [
        ("connected", "--env TCP_ONLY=1 -p 8091:80"),
        ("resolved", "--env TCP_ONLY=1"),
        ("delayed", "--env TCP_ONLY=1 --label shoal.stop-delay=1.5s"),
        ("watched", "--env TCP_ONLY=1"),
    ];
    for (name, options) in services {
        lab.serve(name, 2, &format!("{HEALTH} --constraint node.hostname==node1 {options}"))?;
    }

    // With this many connections, both tasks get one.
    reaches(lab, first, 8091, 2)?;
    let to: SocketAddr = format!("{}:8091", first.node.address).parse()?;
    let connect = move || (0..32).map(|_| TcpStream::connect(to)).collect::<std::io::Result<Vec<_>>>();
    let connections = inside(&lab.outsider.node.namespace, connect)??;
    until("another node resolves the tasks", || {
        ensure!(dns::ask(&last.node, "tasks.resolved")?.addresses.len() == 2);
        Ok(())
    })?;
    keep_their_delay(lab, &["connected", "resolved", "delayed"])?;
    drop(connections);

    last.shell(&format!(
        "curl -fsS --noproxy '*' --unix-socket {} http://localhost/tasks",
        last.node.socket().display()
    ))?;
    keep_their_delay(lab, &["watched"])
}

fn update_loses_no_request(lab: &Lab) -> Result<()> {
    lab.serve("unused", 3, &format!("{HEALTH} --env TCP_ONLY=1 -p 8090:80 --update-monitor 1ms"))?;
    for host in &lab.hosts.hosts {
        reaches(lab, host, 8090, 3)?;
    }

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let client = scope.spawn(|| -> Result<()> {
            for host in lab.hosts.hosts.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let answer = upload(&lab.outsider.node, &host.node.address, 8090, 10)?;
                ensure!(answer.contains("10 bytes"), "incomplete response: {answer:?}");
                thread::sleep(Duration::from_millis(10));
            }
            Ok(())
        });

        // On a busy machine, the confirmations can take longer than the delay.
        let updated = until("a task stops early", || {
            lab.hosts.hosts[0].ok("service update --force unused")?;
            ensure!(has_stopped_early(lab, "unused"));
            Ok(())
        });
        is_done.store(true, Ordering::Relaxed);
        client.join().expect("the client does not panic").and(updated)
    })?;
    lab.remove("unused")
}

/// Stops one of the two tasks of each service, and then removes the services.
fn keep_their_delay(lab: &Lab, services: &[&str]) -> Result<()> {
    let first = &lab.hosts.hosts[0];
    for name in services {
        first.ok(&format!("service scale --detach {name}=1"))?;
    }

    for name in services {
        until("the second task has exited", || {
            ensure!(first.ok(&format!("ps --quiet --filter name={name}"))?.lines().count() == 1);
            Ok(())
        })?;
        ensure!(!has_stopped_early(lab, name), "a task of {name} has stopped early");
        lab.remove(name)?;
    }
    Ok(())
}

fn reaches(lab: &Lab, host: &Host, port: u16, tasks: usize) -> Result<()> {
    until("the port leads to all tasks", || {
        ensure!(slots(&lab.outsider.node, &host.node.address, port, 10)?.len() == tasks);
        Ok(())
    })
}

fn has_stopped_early(lab: &Lab, service: &str) -> bool {
    let logs: String = lab.hosts.hosts.iter().map(Host::log).collect();
    logs.lines().any(|line| line.contains("stopping an unused task early") && line.ends_with(service))
}
