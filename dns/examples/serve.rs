//! Runs the DNS server on its own, for `tests/bench/dns`.
//!
//! `serve ADDRESS NAMES TASKS [scaling]` serves the names `s0`, `s1` and so on, each with `TASKS` addresses. With
//! `scaling`, the addresses of `s0` change ten times per second.

use std::time::Duration;

use shoal_cluster::address::Addresses;
use shoal_cluster::plan::names::Names;
use shoal_dns::{DnsConfig, DnsServer};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let words: Vec<String> = std::env::args().collect();
    let [_, address, count, each, scaling @ ..] = &words[..] else { return Err("serve ADDRESS NAMES TASKS".into()) };
    let count: u32 = count.parse()?;
    let each: u8 = each.parse()?;

    let task = |host: u8| Addresses { v4: Some([10, 64, 0, host].into()), v6: u128::from(host).into() };
    let services = (0..count).map(|number| (format!("s{number}"), (0..each).map(task).collect())).collect();
    let mut names = Names { services, ..Names::default() };
    let server = DnsServer::new(DnsConfig::default());
    server.set_names(&names);
    server.listen(address.parse()?).await?;

    for replicas in (1..=each).cycle() {
        tokio::time::sleep(Duration::from_millis(100)).await;
        if !scaling.is_empty() {
            names.services.insert("s0".to_owned(), (0..replicas).map(task).collect());
            server.set_names(&names);
        }
    }
    Ok(())
}
