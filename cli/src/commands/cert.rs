//! `shoal cert` lists and renews the certificates of the HTTPS proxy, and changes the ACME settings.

mod zones;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use shoal_api::certificates::{CertificateState, ShownCertificate, UpdateAcme};
use shoal_api::escape::short_line;
use shoal_api::text::read_pem;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_api::units::duration;
use shoal_client::Client;

use self::zones::{CaCommand, DnsCommand};
use super::examples;
use super::output::Output;
use super::table::table;

/// The length of an error in the table.
const ERROR_BYTES_MAX: usize = 60;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum CertCommand {
    /// List the host names of all services, with their certificates and last errors.
    #[command(visible_alias = "list")]
    Ls {
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Do not truncate errors.
        #[arg(long)]
        no_trunc: bool,
    },
    /// Order a new certificate now, instead of waiting for the next retry or renewal.
    ///
    /// This command fails if the order could exceed a rate limit of the CA.
    #[command(after_help = examples::CERT_RENEW)]
    Renew {
        /// Host name, as shown by `shoal cert ls`.
        #[arg(value_name = "HOST")]
        host: String,
    },
    /// Show or change the ACME settings of the cluster.
    ///
    /// An empty value restores the default of a setting.
    #[command(after_help = examples::CERT_CONFIG)]
    Config(ConfigArgs),
    /// Manage the zones that use the DNS-01 challenge, for wildcards and for hosts that the CA cannot reach.
    #[command(subcommand)]
    Dns(DnsCommand),
    /// Manage the internal CA, which issues certificates for private names such as app.lan.
    #[command(subcommand)]
    Ca(CaCommand),
}

#[derive(Debug, Args)]
pub struct ConfigArgs {
    /// Whether certificates are ordered from an ACME CA [default: on].
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    acme: Option<Switch>,
    /// URL of the CA's ACME directory [default: Let's Encrypt]. Changing it replaces all certificates.
    #[arg(long, value_name = "URL")]
    directory: Option<String>,
    /// PEM file with a root certificate to trust when connecting to the ACME directory.
    #[arg(long, value_name = "FILE")]
    directory_ca: Option<String>,
    /// Contact address for the account at the CA.
    #[arg(long, value_name = "ADDRESS")]
    email: Option<String>,
    /// Key id for external account binding, which some CAs require for a new account.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    eab_key_id: Option<String>,
    /// Name of the secret that contains the MAC key for external account binding.
    #[arg(long, value_name = "SECRET")]
    eab_secret: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

pub(super) async fn run(command: CertCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        CertCommand::Ls { json, no_trunc } => {
            let certificates = client.certificates().await?;
            if json {
                output.json(&certificates)?;
            } else {
                list(&certificates, no_trunc, output)?;
            }
        }
        CertCommand::Renew { host } => {
            output.stored(&client.renew_certificate(&host).await?);
            output.line(&format!("Ordering a certificate for {host}. Run `shoal why {host}` to see the result."))?;
        }
        CertCommand::Config(args) => configure(args, client, output).await?,
        CertCommand::Dns(command) => zones::dns(command, client, output).await?,
        CertCommand::Ca(command) => zones::ca(command, client, output).await?,
    }
    Ok(ExitCode::SUCCESS)
}

fn list(certificates: &[ShownCertificate], no_trunc: bool, output: &mut Output) -> anyhow::Result<()> {
    let row = |shown: &ShownCertificate| {
        let error = shown.cause().unwrap_or_default();
        [
            shown.name.clone(),
            shown.state.words().to_owned(),
            match &shown.secret {
                Some(secret) => format!("secret {secret}"),
                None if shown.internal => "internal".to_owned(),
                None => "acme".to_owned(),
            },
            shown.issuer.clone().unwrap_or_default(),
            shown.until_ms.map_or_default(date),
            if no_trunc { error.to_owned() } else { short_line(error, ERROR_BYTES_MAX) },
        ]
    };
    let rows: Vec<[String; 6]> = certificates.iter().map(row).collect();
    output.lines(&table(["NAME", "STATE", "SOURCE", "ISSUER", "EXPIRES", "LAST ERROR"], &rows))?;

    if let Some(failing) = certificates.iter().find(|shown| shown.error.is_some() && shown.secret.is_none()) {
        output.note(&format!("For the details of an error, run `shoal why {}`.", failing.name));
    }
    Ok(())
}

async fn configure(args: ConfigArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let read = |path: String| if path.is_empty() { Ok(path) } else { read_pem(path.as_ref()) };
    let update = UpdateAcme {
        enabled: args.acme.map(|switch| switch == Switch::On),
        directory: args.directory,
        email: args.email,
        directory_ca: args.directory_ca.map(read).transpose()?,
        eab_key_id: args.eab_key_id,
        eab_secret: args.eab_secret,
    };
    if update != UpdateAcme::default() {
        output.stored(&client.update_acme(&update).await?);
    }

    let acme = client.acme().await?;
    if update.eab_key_id.is_some_and(|id| !id.is_empty()) && acme.account.is_some() {
        output.warning("the cluster already has an account at this CA, and the binding applies only to a new account");
    }
    for directory in &acme.exposed_at {
        output.warning(format!("a former manager knows the account key for {directory}, which is not replaced yet"));
    }

    let binding = acme.eab_key_id.zip(acme.eab_secret).map(|(id, secret)| format!("{id} (secret {secret})"));
    let trusted = if acme.directory_ca.is_some() { "system roots and a custom root" } else { "system roots" };
    Ok(output.lines(&[
        format!("ACME:          {}", if acme.enabled { "on" } else { "off" }),
        format!("Directory:     {}", acme.directory),
        format!("Directory CA:  {trusted}"),
        format!("Email:         {}", acme.email.as_deref().unwrap_or("none")),
        format!("Binding:       {}", binding.as_deref().unwrap_or("none")),
        format!("Account:       {}", acme.account.as_deref().unwrap_or("not known yet")),
    ])?)
}

/// Returns the output of `shoal why HOST`.
pub(super) fn explanation(shown: &ShownCertificate) -> Vec<String> {
    let host = &shown.name;
    let issuer = shown.issuer.as_deref().unwrap_or_default();
    let until = shown.until_ms.map_or_default(date);
    let mut lines = vec![match shown.state {
        CertificateState::Missing | CertificateState::Ordering => format!("{host} has no certificate"),
        CertificateState::Expired => format!("{host} has a certificate from {issuer} that expired at {until} UTC"),
        CertificateState::NotYetValid => format!("{host} has a certificate from {issuer} that is not yet valid"),
        _ => format!("{host} has a certificate from {issuer} that expires at {until} UTC"),
    }];

    let next = shown.next_attempt_ms.map(|at_ms| {
        let wait = duration(Duration::from_millis(at_ms.saturating_sub(now_ms()))).to_lowercase();
        let limit = shown.delayed_by.as_ref().map_or_default(|limit| format!(", because {limit}"));
        format!("in {wait}{limit}")
    });
    let update = shown.secret.as_ref().map(|name| format!("{name}; replace it with `shoal secret update {name} FILE`"));
    let is_issued = matches!(shown.state, CertificateState::Valid | CertificateState::Rejected);
    let details = [
        ("services", Some(shown.services.join(", "))),
        ("secret", update),
        ("covered by", shown.covered_by.clone()),
        ("root certificate", shown.internal.then(|| "`shoal cert ca export` prints it for your clients".to_owned())),
        ("waiting for the TXT record", shown.waiting_for.clone()),
        ("cause", shown.diagnosis.clone()),
        ("last error", shown.error.clone()),
        ("being ordered on", shown.ordering_on.clone()),
        (if is_issued { "renewal" } else { "next attempt" }, next),
    ];
    lines.extend(details.into_iter().filter_map(|(label, text)| Some(format!("{label}: {}", text?))));

    if shown.error.is_some() && shown.next_attempt_ms.is_some() {
        lines.push(format!("After you have fixed the cause, run `shoal cert renew {host}`."));
    }
    lines
}

fn date(ms: u64) -> String {
    rfc3339(ms)[..16].replace('T', " ")
}
