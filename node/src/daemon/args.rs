//! The flags of `shoal up`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use shoal_cluster::address::Pool;
use shoal_cluster::limits::LABEL_BYTES_MAX;
use shoal_cluster::name::Name;
use shoal_dns::Network;
use shoal_images::registry::{RegistryConfig, logins_file};

use crate::api;
use crate::telemetry::LogFormat;
use shoal_api::text;
use shoal_api::units::parse_duration;

/// How to run a node. The defaults suit one node per machine.
#[derive(Clone, Debug, Parser)]
pub struct UpArgs {
    /// Address of any node of the shoal to join (repeat for several). Needed once: a node remembers its members, and
    /// these names.
    #[arg(long, env = "SHOAL_SEED", value_name = "HOST:PORT", value_delimiter = ',', value_parser = seed)]
    pub seed: Vec<String>,
    /// Join token, as `shoal join-token` prints it. Others may see it for a moment; --token-file shows it to none.
    #[arg(long, env = "SHOAL_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// File whose first line is the join token, `-` for standard input.
    #[arg(long, env = "SHOAL_TOKEN_FILE", value_name = "FILE|-", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Found no shoal: wait for `docker swarm init` or `docker swarm join`, and wait again after leaving.
    #[arg(long, env = "SHOAL_ENGINE")]
    pub engine: bool,
    /// Node name, used when the node is new [default: the host's name].
    #[arg(long, env = "SHOAL_NAME", value_name = "NODE_NAME", value_parser = Name::new)]
    pub name: Option<Name>,
    /// Add an engine label, for constraints such as engine.labels.disk==ssd (repeat for several).
    #[arg(long, env = "SHOAL_LABEL", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = label)]
    pub label: Vec<(String, String)>,
    /// Directory of the node's identity, records and images.
    #[arg(long, env = "SHOAL_DATA_DIR", value_name = "DIRECTORY", default_value = "/var/lib/shoal")]
    pub data_dir: PathBuf,
    /// Listen address: TCP for gossip and admission, UDP at the same port for the tunnel.
    #[arg(long, env = "SHOAL_LISTEN", value_name = "ADDRESS:PORT", default_value = "0.0.0.0:7946")]
    pub listen: SocketAddr,
    /// Address at which other nodes reach this one [default: the listen address, or the one that routes to the seed].
    #[arg(long, env = "SHOAL_ADVERTISE_ADDR", value_name = "ADDRESS")]
    pub advertise_addr: Option<IpAddr>,
    /// IPv4 network for the tasks of all nodes, used when the shoal is founded [default: 10.64.0.0/10].
    #[arg(long, env = "SHOAL_ADDRESS_POOL", value_name = "CIDR")]
    pub address_pool: Option<Pool>,
    /// Certificate in PEM of your own CA, root or intermediate, used when the shoal is founded [default: a new one].
    #[arg(long, env = "SHOAL_CA_CERT", value_name = "FILE", requires = "ca_key")]
    pub ca_cert: Option<PathBuf>,
    /// Key of that CA in PEM; all managers get it.
    #[arg(long, env = "SHOAL_CA_KEY", value_name = "FILE", requires = "ca_cert")]
    pub ca_key: Option<PathBuf>,
    /// How long certificates of nodes are valid, used when the shoal is founded [default: 2160h].
    #[arg(long, env = "SHOAL_CERT_EXPIRY", value_name = "DURATION", value_parser = parse_duration)]
    pub cert_expiry: Option<Duration>,
    /// Lock the keys of managers on their disks, used when the shoal is founded. A manager then starts only with
    /// `shoal unlock`, or beside another that runs.
    #[arg(long, env = "SHOAL_AUTOLOCK")]
    pub autolock: bool,
    /// Address for DNS queries of this host (repeat for several); port 0 takes a free one.
    #[arg(
        long,
        env = "SHOAL_DNS_LISTEN",
        value_name = "ADDRESS:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:7953"
    )]
    pub dns_listen: Vec<SocketAddr>,
    /// Network whose DNS queries are answered, besides this host and tasks (repeat for several) [default: those that
    /// this host is attached to].
    #[arg(long, env = "SHOAL_DNS_ALLOW", value_name = "CIDR", value_delimiter = ',')]
    pub dns_allow: Vec<Network>,
    /// DNS server for names outside the shoal (repeat for several) [default: those of /etc/resolv.conf].
    #[arg(long, env = "SHOAL_UPSTREAM", value_name = "ADDRESS:PORT", value_delimiter = ',')]
    pub upstream: Vec<SocketAddr>,
    /// Name of the overlay's network interface.
    #[arg(long, env = "SHOAL_INTERFACE", value_name = "NAME", default_value = "shoal0", value_parser = interface)]
    pub interface: String,
    /// OCI runtime, `runc` or one with its command line [default: the built-in one].
    #[arg(long, env = "SHOAL_RUNTIME", value_name = "PATH")]
    pub runtime: Option<PathBuf>,
    /// Run tasks without limits that this host's cgroups do not support [default: such tasks fail].
    #[arg(long, env = "SHOAL_LIMITS_WHERE_POSSIBLE")]
    pub limits_where_possible: bool,
    /// Mirror of Docker Hub (repeat for several).
    #[arg(long, env = "SHOAL_REGISTRY_MIRROR", value_name = "URL", value_delimiter = ',')]
    pub registry_mirror: Vec<String>,
    /// Registry that may be used without TLS (repeat for several); those on loopback always may.
    #[arg(long, env = "SHOAL_INSECURE_REGISTRY", value_name = "HOST:PORT", value_delimiter = ',')]
    pub insecure_registry: Vec<String>,
    /// File with registry logins [default: ~/.docker/config.json].
    #[arg(long, env = "SHOAL_REGISTRY_LOGINS", value_name = "FILE")]
    pub registry_logins: Option<PathBuf>,
    /// Disk usage above which images are removed that no service uses and other nodes have.
    #[arg(long, env = "SHOAL_IMAGE_HIGH_WATER", value_name = "PERCENT", default_value_t = 85,
          value_parser = clap::value_parser!(u8).range(1..=100))]
    pub image_high_water: u8,
    /// Log format.
    #[arg(long, env = "SHOAL_LOG_FORMAT", value_enum, default_value_t = LogFormat::Human)]
    pub log_format: LogFormat,
    /// Log filter: a level (error, warn, info, debug, trace) or a list like `info,shoal=debug`.
    #[arg(long, env = "SHOAL_LOG", value_name = "FILTER", default_value = "info")]
    pub log: String,
    /// Where the API's socket is: the value of the option that all commands have.
    #[arg(skip = shoal_api::SOCKET)]
    pub socket: PathBuf,
    /// The addresses that `docker swarm init` or `join` named.
    #[arg(skip)]
    pub endpoints: api::Endpoints,
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    match key.is_empty() || text.len() > LABEL_BYTES_MAX {
        true => Err(format!("expected KEY=VALUE of at most {LABEL_BYTES_MAX} bytes, such as disk=ssd")),
        false => Ok((key.to_owned(), value.to_owned())),
    }
}

impl UpArgs {
    /// Returns the certificate and the key of the operator's CA in PEM, if there is one.
    pub fn ca(&self) -> anyhow::Result<Option<[String; 2]>> {
        let Some((certificate, key)) = self.ca_cert.as_ref().zip(self.ca_key.as_ref()) else { return Ok(None) };
        Ok(Some([text::read_pem(certificate)?, text::read_pem(key)?]))
    }

    /// Returns how registries are reached.
    pub fn registries(&self) -> RegistryConfig {
        RegistryConfig {
            mirrors: self.registry_mirror.clone(),
            insecure: self.insecure_registry.clone(),
            logins: self.registry_logins.clone().or_else(logins_file),
        }
    }
}

fn seed(text: &str) -> Result<String, String> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
    match port {
        Some(Ok(1..)) => Ok(text.to_owned()),
        _ => Err("expected HOST:PORT, such as 192.0.2.1:7946".to_owned()),
    }
}

/// Checks a name against the kernel's rule for names of interfaces.
fn interface(text: &str) -> Result<String, String> {
    let valid = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b':' && byte != b'%';
    match (1..=15).contains(&text.len()) && text != "." && text != ".." && text.bytes().all(valid) {
        true => Ok(text.to_owned()),
        false => Err("expected at most 15 printable characters without / : and %".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up(line: &str) -> Result<UpArgs, clap::Error> {
        UpArgs::try_parse_from(format!("up {line}").split_whitespace())
    }

    #[test]
    fn defaults_are_those_that_the_help_names() {
        let args = up("").unwrap();
        assert_eq!((args.listen.port(), args.interface.as_str()), (7946, "shoal0"));
        assert_eq!(args.dns_listen, ["127.0.0.1:7953".parse().unwrap()]);
        assert!(args.seed.is_empty() && args.upstream.is_empty() && args.name.is_none());
    }

    #[test]
    fn several_seeds_and_dns_addresses_may_be_given() {
        let args = up("--seed a:1 --seed [::1]:2,b:3 --dns-listen 127.0.0.1:0 --dns-listen [::1]:53").unwrap();
        assert_eq!(args.seed, ["a:1", "[::1]:2", "b:3"]);
        assert_eq!(args.dns_listen.len(), 2);
    }

    #[test]
    fn impossible_values_are_refused_where_they_are_given() {
        for line in [
            "--seed a",
            "--seed a:0",
            "--seed :1",
            "--name a.b",
            "--listen 1.2.3.4",
            "--interface abcdefghijklmnop",
            "--log-format xml",
        ] {
            assert!(up(line).is_err(), "{line}");
        }
    }
}
