//! `shoal demo --dashboard` keeps the demo's cluster running, and lets the user kill and start its nodes.
//!
//! The nodes run in their own network namespaces. This process listens on the machine's loopback address and passes
//! each connection to the first node that accepts it, so the page survives the loss of any node.

use std::io::{self, BufRead};
use std::net::{Ipv4Addr, TcpStream};

use anyhow::Context;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::lab::{DASHBOARD, Lab};
use super::namespace::Namespace;
use super::observe;
use super::printer::Printer;
use super::steps::{self, IMAGE};
use crate::commands::dashboard::open_browser;

const STACK: &str = "--label com.docker.stack.namespace=shop";
const HELP: &str = "Type 1, 2 or 3 and press Enter to kill that node or to start it again. Type u to update a service, \
                    l for a new link, or q to quit.";

/// Runs until the user quits.
pub(super) async fn run(lab: &mut Lab, printer: &Printer) -> anyhow::Result<()> {
    steps::start_cluster(lab, printer).await?;

    printer.step("creating some services");
    for options in [
        format!("--name shop_web {STACK} --replicas 9 --publish 8080:80 --reserve-memory 128m --update-monitor 2s"),
        format!("--name shop_api {STACK} --replicas 4 --reserve-cpu 0.1 --reserve-memory 256m"),
        format!("--name shop_db {STACK} --reserve-memory 256m --mount type=volume,source=shop_data,target=/data"),
        "--name agent --mode global".to_owned(),
    ] {
        observe::command(&lab.hosts[0], &format!("service create --detach {options} {IMAGE}")).await?;
    }

    let listener = match TcpListener::bind(DASHBOARD).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("cannot listen on the loopback address")?,
    };
    let address = listener.local_addr()?.to_string();
    tokio::spawn(forward(listener, lab.hosts.iter().map(|host| host.namespace.clone()).collect()));

    open_browser(&print_link(lab, printer, &address).await?);
    printer.print(HELP);

    let mut lines = input_lines();
    // Without any input, the demo runs until it is interrupted.
    while let Some(line) = lines.recv().await {
        let done = match line.trim() {
            "q" => return Ok(()),
            "l" => print_link(lab, printer, &address).await.map(drop),
            "u" => update(lab, printer).await,
            number @ ("1" | "2" | "3") => toggle(lab, printer, number.parse::<usize>()? - 1).await,
            _ => Err(anyhow::anyhow!(HELP)),
        };
        if let Err(error) = done {
            printer.detail(format!("{error:#}"));
        }
    }
    std::future::pending().await
}

/// Runs a command on the first running node, which is also the node that serves the page.
async fn command(lab: &Lab, line: &str) -> anyhow::Result<String> {
    let host = lab.hosts.iter().find(|host| host.pid().is_some()).context("all nodes are down: start one first")?;
    observe::command(host, line).await
}

async fn print_link(lab: &Lab, printer: &Printer, address: &str) -> anyhow::Result<String> {
    let link = command(lab, "dashboard --no-open").await?.replace(&DASHBOARD.to_string(), address);
    printer.print(&format!("\nThe dashboard is at {link}\n"));
    Ok(link)
}

async fn update(lab: &Lab, printer: &Printer) -> anyhow::Result<()> {
    command(lab, &format!("service update --detach --env-add RELEASE={} shop_web", shoal_api::timestamp::now_ms()))
        .await?;
    printer.step("updating shop_web, one task at a time");
    Ok(())
}

async fn toggle(lab: &mut Lab, printer: &Printer, index: usize) -> anyhow::Result<()> {
    let host = &mut lab.hosts[index];
    let name = host.name.clone();

    if host.pid().is_some() {
        host.kill()?;
        printer.step(format!("killed {name} and its containers"));
    } else {
        host.start(None)?;
        steps::wait_for_api(lab, index).await?;
        printer.step(format!("started {name} again"));
    }
    Ok(())
}

fn input_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        io::stdin().lock().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
    });
    receiver
}

async fn forward(listener: TcpListener, namespaces: Vec<Namespace>) {
    while let Ok((mut browser, _)) = listener.accept().await {
        // Connecting to a loopback address succeeds or fails at once.
        let connect = |namespace: &Namespace| namespace.run(|| TcpStream::connect(DASHBOARD)).ok()?.ok();
        let Some(node) = namespaces.iter().find_map(connect) else { continue };

        tokio::spawn(async move {
            node.set_nonblocking(true)?;
            tokio::io::copy_bidirectional(&mut browser, &mut tokio::net::TcpStream::from_std(node)?).await
        });
    }
}
