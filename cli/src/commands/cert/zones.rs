//! `shoal cert dns` and `shoal cert ca` manage certificates for names that a public CA cannot reach.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use shoal_api::certificates::{CreateRoot, DnsSpec, ZoneMethodSpec, ZoneSpec};
use shoal_api::units::parse_duration;
use shoal_client::Client;

use crate::commands::output::Output;
use crate::commands::table::table;
use crate::commands::{examples, input};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum DnsCommand {
    /// Use DNS-01 for all names in a zone, or replace the zone's settings.
    ///
    /// Every manager needs the program nsupdate for the provider rfc2136, or lexicon for any other provider.
    #[command(after_help = examples::CERT_DNS_ADD)]
    Add(AddArgs),
    /// List the zones that use DNS-01.
    #[command(visible_alias = "list")]
    Ls {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Stop using DNS-01 for a zone. Its certificates stay valid.
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the zone.
        zone: String,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Name of the zone at the provider, such as example.com.
    zone: String,
    /// DNS provider: rfc2136, or a provider of Lexicon such as cloudflare or route53.
    #[arg(long, value_name = "NAME")]
    provider: String,
    /// Name of the secret with the provider's options, one OPTION=VALUE on each line.
    #[arg(long, value_name = "SECRET")]
    secret: String,
    /// Longest wait for a record to appear on the zone's name servers [default: 5m].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    propagation_timeout: Option<Duration>,
    /// Resolver that sees the public zone, if the managers' resolver has an internal view of it.
    #[arg(long, value_name = "IP")]
    resolver: Option<IpAddr>,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum CaCommand {
    /// Print the root certificate that clients must trust, in PEM format.
    #[command(after_help = examples::CERT_CA_EXPORT)]
    Export,
    /// Use the internal CA for a domain and all names below it.
    ///
    /// With the default ACME settings, private domains such as lan, internal and test already use it.
    Add {
        /// Domain or host name, such as office.example.com.
        domain: String,
    },
    /// List the domains that were added.
    #[command(visible_alias = "list")]
    Ls {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Stop using the internal CA for a domain that was added.
    #[command(visible_alias = "remove")]
    Rm {
        /// Domain, as shown by `shoal cert ca ls`.
        domain: String,
    },
    /// Replace the root and all of its certificates. Clients must then trust the new root.
    Rotate {
        /// Do not ask for confirmation.
        #[arg(short, long)]
        force: bool,
    },
}

pub(super) async fn dns(command: DnsCommand, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let mut zones = client.zones().await?;
    zones.retain(|zone| zone.method != ZoneMethodSpec::InternalCa);

    match command {
        DnsCommand::Add(AddArgs { zone, provider, secret, propagation_timeout, resolver }) => {
            let propagation_timeout_ms = propagation_timeout.map(|it| it.as_millis().try_into()).transpose()?;
            let method = ZoneMethodSpec::Dns(DnsSpec { provider, secret, propagation_timeout_ms, resolver });
            add(&ZoneSpec { name: zone, method }, client, output).await?;

            if !client.acme().await?.enabled {
                output.warning("the zone has no effect while ACME is turned off: run `shoal cert config --acme on`");
            }
            Ok(())
        }
        DnsCommand::Ls { json: true } => output.json(&zones),
        DnsCommand::Ls { json: false } => {
            let rows: Vec<[String; 5]> = zones.into_iter().filter_map(dns_row).collect();
            Ok(output.lines(&table(["ZONE", "PROVIDER", "SECRET", "PROPAGATION TIMEOUT", "RESOLVER"], &rows))?)
        }
        DnsCommand::Rm { zone } => {
            let found =
                find(&zones, &zone).with_context(|| format!("zone {zone} not found: run `shoal cert dns ls`"))?;
            remove(found, client, output).await
        }
    }
}

fn dns_row(zone: ZoneSpec) -> Option<[String; 5]> {
    let ZoneMethodSpec::Dns(dns) = zone.method else { return None };
    let timeout = dns.propagation_timeout_ms.map_or_default(|ms| format!("{}s", ms / 1_000));
    let resolver = dns.resolver.map_or_default(|address| address.to_string());
    Some([zone.name, dns.provider, dns.secret, timeout, resolver])
}

pub(super) async fn ca(command: CaCommand, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let mut zones = client.zones().await?;
    zones.retain(|zone| zone.method == ZoneMethodSpec::InternalCa);

    match command {
        CaCommand::Export => export(client, output).await,
        CaCommand::Add { domain } => {
            add(&ZoneSpec { name: domain, method: ZoneMethodSpec::InternalCa }, client, output).await
        }
        CaCommand::Ls { json: true } => output.json(&zones),
        CaCommand::Ls { json: false } => {
            let rows: Vec<[String; 1]> = zones.into_iter().map(|zone| [zone.name]).collect();
            Ok(output.lines(&table(["DOMAIN"], &rows))?)
        }
        CaCommand::Rm { domain } => {
            let found =
                find(&zones, &domain).with_context(|| format!("domain {domain} not found: run `shoal cert ca ls`"))?;
            remove(found, client, output).await
        }
        CaCommand::Rotate { force } => {
            ensure!(force || input::is_interactive(), "cannot ask for confirmation without a terminal: add --force");
            input::confirm(force, "Clients will reject the internal CA's certificates until they trust the new root")?;

            output.stored(&client.create_internal_root(&CreateRoot { replace: true }).await?);
            Ok(output
                .line("Replaced the root. Run `shoal cert ca export`, and replace the old root on all clients.")?)
        }
    }
}

/// Creates the root if necessary, so that clients can trust it before the first service exists.
async fn export(client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let mut root = client.internal_root().await?;
    if root.certificate.is_none() {
        output.stored(&client.create_internal_root(&CreateRoot { replace: false }).await?);
        root = client.internal_root().await?;
    }

    if root.exposed {
        output.warning("a former manager knows this root's key: if you do not trust it, run `shoal cert ca rotate`");
    }
    let pem = root.certificate.context("the internal CA has no root yet: try again")?;
    for line in pem.lines() {
        output.line(line)?;
    }
    Ok(())
}

fn find<'a>(zones: &'a [ZoneSpec], name: &str) -> Option<&'a ZoneSpec> {
    zones.iter().find(|zone| zone.name.eq_ignore_ascii_case(name.trim_end_matches('.')))
}

async fn add(zone: &ZoneSpec, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    output.stored(&client.add_zone(zone).await?);
    Ok(output.line(&zone.name)?)
}

async fn remove(zone: &ZoneSpec, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    output.stored(&client.remove_zone(&zone.name).await?);
    Ok(output.line(&zone.name)?)
}
