//! The DNS server alone, for `tests/bench/dns`: `serve ADDRESS NAMES TASKS [scaling]` answers `s0`, `s1` and so on.

use std::time::Duration;

use shoal_cluster::address::Addresses;
use shoal_cluster::plan::names::Names;
use shoal_dns::{DnsConfig, DnsServer};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let words: Vec<String> = std::env::args().collect();
    let [_, address, count, each, scaling @ ..] = &words[..] else { return Err("serve ADDRESS NAMES TASKS".into()) };
    let (count, each): (u32, u8) = (count.parse()?, each.parse()?);
    let task = |host: u8| Addresses { v4: Some([10, 64, 0, host].into()), v6: u128::from(host).into() };
    let services = (0..count).map(|number| (format!("s{number}"), (0..each).map(task).collect())).collect();
    let (mut names, server) = (Names { services, ..Names::default() }, DnsServer::new(DnsConfig::default()));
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
