//! The flags of `shoal up`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use ipnet::IpNet;
use shoal_api::text;
use shoal_api::units::{parse_duration, parse_memory};
use shoal_cluster::address::Pool;
use shoal_cluster::intent::model::service::generic::Supply;
use shoal_cluster::limits::LABEL_BYTES_MAX;
use shoal_cluster::name::Name;
use shoal_engine::telemetry::LogFormat;
use shoal_images::registry::{RegistryConfig, logins_file};
use shoal_overlay::{MTU, MTU_MAX};

const EXAMPLES: &str = "\
Examples:
  # Create a cluster, or start this machine's existing node
  sudo shoal up

  # Join a cluster through a manager (`shoal join-token` on the manager prints the token)
  sudo shoal up --seed 192.0.2.1:7946 --token-file /root/shoal.token

  # Choose the node's name and its address
  sudo shoal up --name db1 --advertise-addr 192.0.2.5

  # Wait for `docker swarm init` or `docker swarm join`
  sudo shoal up --engine";

// The options of a node. The defaults are suitable for one node per machine. A doc comment here would replace the
// description of `shoal up` in its help.
#[derive(Clone, Debug, Parser)]
#[command(after_help = EXAMPLES)]
pub struct UpArgs {
    /// Address of a manager in the cluster to join (repeatable). Only needed for the first start, because the node
    /// remembers its seeds and the other members.
    #[arg(long, env = "SHOAL_SEED", value_name = "HOST:PORT", value_delimiter = ',', value_parser = seed)]
    pub seed: Vec<String>,
    /// Join token from `shoal join-token`. Other users can briefly see it in the process list; --token-file avoids
    /// that.
    #[arg(long, env = "SHOAL_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Read the join token from the first line of a file, or from standard input with `-`.
    #[arg(long, env = "SHOAL_TOKEN_FILE", value_name = "FILE|-", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Do not create a cluster. Wait for `docker swarm init` or `docker swarm join`, and wait again after leaving.
    #[arg(long, env = "SHOAL_ENGINE")]
    pub engine: bool,
    /// Name of a new node [default: the host name].
    #[arg(long, env = "SHOAL_NAME", value_name = "NODE_NAME", value_parser = Name::new)]
    pub name: Option<Name>,
    /// Add an engine label for constraints such as engine.labels.disk==ssd (repeatable).
    #[arg(long, env = "SHOAL_LABEL", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = label)]
    pub label: Vec<(String, String)>,
    /// Declare a resource that services can reserve, such as licence=4 or gpu=nvidia.com/gpu=0 (repeatable).
    #[arg(long, env = "SHOAL_NODE_GENERIC_RESOURCE", value_name = "KIND=COUNT|NAME", value_delimiter = ',',
          value_parser = super::generic_resources::parse)]
    pub node_generic_resource: Vec<(String, Supply)>,
    /// Directory for the node's identity, state, images and volumes.
    #[arg(long, env = "SHOAL_DATA_DIR", value_name = "DIRECTORY", default_value = "/var/lib/shoal")]
    pub data_dir: PathBuf,
    /// Address to listen on. Gossip and joins use TCP, and the overlay tunnel uses UDP on the same port.
    #[arg(long, env = "SHOAL_LISTEN", value_name = "ADDRESS:PORT", default_value = "0.0.0.0:7946")]
    pub listen: SocketAddr,
    /// Address that other nodes use to reach this node [default: the listen address, or the address that routes to the
    /// seed].
    #[arg(long, env = "SHOAL_ADVERTISE_ADDR", value_name = "ADDRESS")]
    pub advertise_addr: Option<IpAddr>,
    /// IPv4 network for the tasks of all nodes. Only used when creating a cluster [default: 10.64.0.0/10].
    #[arg(long, env = "SHOAL_ADDRESS_POOL", value_name = "CIDR")]
    pub address_pool: Option<Pool>,
    /// PEM certificate of your own root or intermediate CA. Only used when creating a cluster [default: generate a
    /// CA].
    #[arg(long, env = "SHOAL_CA_CERT", value_name = "FILE", requires = "ca_key")]
    pub ca_cert: Option<PathBuf>,
    /// PEM private key for --ca-cert. All managers receive this key.
    #[arg(long, env = "SHOAL_CA_KEY", value_name = "FILE", requires = "ca_cert")]
    pub ca_key: Option<PathBuf>,
    /// Validity period of node certificates. Only used when creating a cluster [default: 2160h].
    #[arg(long, env = "SHOAL_CERT_EXPIRY", value_name = "DURATION", value_parser = parse_duration)]
    pub cert_expiry: Option<Duration>,
    /// Encrypt the managers' keys on disk. Only used when creating a cluster. A restarted manager then needs
    /// `shoal unlock` or another running manager.
    #[arg(long, env = "SHOAL_AUTOLOCK")]
    pub autolock: bool,
    /// Address on which to answer DNS queries from this host (repeatable). Port 0 selects a free port.
    #[arg(
        long,
        env = "SHOAL_DNS_LISTEN",
        value_name = "ADDRESS:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:7953"
    )]
    pub dns_listen: Vec<SocketAddr>,
    /// Also answer DNS queries from this network (repeatable). This host and its tasks are always allowed [default:
    /// the networks that this host is attached to].
    #[arg(long, env = "SHOAL_DNS_ALLOW", value_name = "CIDR", value_delimiter = ',')]
    #[arg(value_parser = shoal_dns::parse_network)]
    pub dns_allow: Vec<IpNet>,
    /// DNS server for names outside the cluster (repeatable) [default: the servers in /etc/resolv.conf].
    #[arg(long, env = "SHOAL_UPSTREAM", value_name = "ADDRESS:PORT", value_delimiter = ',')]
    pub upstream: Vec<SocketAddr>,
    /// Name of the overlay's network interface.
    #[arg(long, env = "SHOAL_INTERFACE", value_name = "NAME", default_value = "shoal0", value_parser = interface)]
    pub interface: String,
    /// MTU of this node's tasks for traffic inside the cluster, from 1350 to 6000. Use 6000 on a network with jumbo
    /// frames of 9000 bytes.
    #[arg(long, env = "SHOAL_MTU", value_name = "BYTES", default_value_t = MTU,
          value_parser = clap::value_parser!(u16).range(i64::from(MTU)..=i64::from(MTU_MAX)))]
    pub mtu: u16,
    /// Carry task traffic to and from this node in shoal's own encrypted datagrams, for links above a few Gbit/s.
    /// Other nodes do not need the flag [default: standard QUIC datagrams].
    #[arg(long, env = "SHOAL_DATA_CHANNEL")]
    pub data_channel: bool,
    /// Use only QUIC for task traffic, even if this node or a peer asks for the data channel. The node then neither
    /// relays nor uses a relay.
    #[arg(long, env = "SHOAL_QUIC_ONLY")]
    pub quic_only: bool,
    /// Maximum traffic in Mbit/s that this node relays between nodes that cannot reach each other. Use 0 to relay
    /// nothing.
    #[arg(long, env = "SHOAL_RELAY_LIMIT", value_name = "MBIT", default_value_t = 10_000)]
    pub relay_limit: u32,
    /// Largest number of nodes at which this node keeps a tunnel to every other node. In a larger cluster, it opens
    /// most tunnels on demand.
    #[arg(long, env = "SHOAL_FULL_MESH_LIMIT", value_name = "NODES")]
    #[arg(default_value_t = shoal_overlay::MeshConfig::default().full_mesh_limit)]
    pub full_mesh_limit: usize,
    /// Path of an external OCI runtime: `runc` or a compatible program [default: the built-in runtime].
    #[arg(long, env = "SHOAL_RUNTIME", value_name = "PATH")]
    pub runtime: Option<PathBuf>,
    /// Ignore resource limits that this host's cgroups do not support [default: tasks with such limits fail].
    #[arg(long, env = "SHOAL_LIMITS_WHERE_POSSIBLE")]
    pub limits_where_possible: bool,
    /// Memory that containers must leave available, beyond what the daemon and the host's other programs use. Use 0 to
    /// let them fill the host [default: 32m plus 1% of the memory, at most 512m].
    #[arg(long, env = "SHOAL_MEMORY_RESERVE", value_name = "BYTES", value_parser = memory_reserve)]
    pub memory_reserve: Option<u64>,
    /// Directory with the CDI spec files that describe GPUs and other devices (repeatable).
    #[arg(long, env = "SHOAL_CDI_SPEC_DIR", value_name = "DIRECTORY", value_delimiter = ',',
          default_values = shoal_engine::container::cdi::DIRECTORIES)]
    pub cdi_spec_dir: Vec<PathBuf>,
    /// Directory with the sockets and spec files of volume plugins (repeatable).
    #[arg(long, env = "SHOAL_PLUGIN_DIR", value_name = "DIRECTORY", value_delimiter = ',',
          default_values = shoal_engine::volumes::plugins::DIRECTORIES)]
    pub plugin_dir: Vec<PathBuf>,
    /// Time that a volume plugin may take to create, mount, unmount or remove a volume.
    #[arg(long, env = "SHOAL_PLUGIN_TIMEOUT", value_name = "DURATION", default_value = "2m",
          value_parser = parse_duration)]
    pub plugin_timeout: Duration,
    /// Time for which this node must be active and connected before running tasks move to it.
    #[arg(long, env = "SHOAL_REBALANCE_DELAY", value_name = "DURATION", default_value = "30s",
          value_parser = parse_duration)]
    pub rebalance_delay: Duration,
    /// Time for which this node keeps events, and the logs and exit reasons of tasks.
    #[arg(long, env = "SHOAL_LOG_MAX_AGE", value_name = "DURATION", default_value = "14d",
          value_parser = parse_duration)]
    pub log_max_age: Duration,
    /// Disk space for the older logs of this node's tasks. The service that uses the most loses its logs first.
    #[arg(long, env = "SHOAL_LOG_MAX_SIZE", value_name = "BYTES", default_value = "1g", value_parser = log_size)]
    pub log_max_size: u64,
    /// Mirror of Docker Hub (repeatable).
    #[arg(long, env = "SHOAL_REGISTRY_MIRROR", value_name = "URL", value_delimiter = ',')]
    pub registry_mirror: Vec<String>,
    /// Allow an untrusted certificate or no TLS for a registry or CIDR (repeatable). Loopback is always allowed.
    #[arg(long, env = "SHOAL_INSECURE_REGISTRY", value_name = "HOST:PORT", value_delimiter = ',')]
    pub insecure_registry: Vec<String>,
    /// File with registry credentials [default: ~/.docker/config.json].
    #[arg(long, env = "SHOAL_REGISTRY_LOGINS", value_name = "FILE")]
    pub registry_logins: Option<PathBuf>,
    /// Disk usage above which the node removes spare copies of images, and the images of older service versions.
    #[arg(long, env = "SHOAL_IMAGE_HIGH_WATER", value_name = "PERCENT", default_value_t = 85,
          value_parser = clap::value_parser!(u8).range(1..=100))]
    pub image_high_water: u8,
    /// Keep the images of old service versions and old untagged images, instead of removing them automatically.
    #[arg(long, env = "SHOAL_KEEP_OLD_IMAGES", value_parser = clap::builder::BoolishValueParser::new())]
    pub keep_old_images: bool,
    /// Let the members of this group use the API socket. They can then do everything that root can do on any node
    /// [default: only root].
    #[arg(long, env = "SHOAL_SOCKET_GROUP", value_name = "GROUP")]
    pub socket_group: Option<String>,
    /// Also serve /metrics on this address, without authentication [default: only on the API socket].
    #[arg(long, env = "SHOAL_METRICS_LISTEN", value_name = "ADDRESS:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// Serve the dashboard on this address, without TLS [default: 127.0.0.1:7980, once `shoal dashboard` has run].
    #[arg(long, env = "SHOAL_DASHBOARD_LISTEN", value_name = "ADDRESS:PORT")]
    pub dashboard_listen: Option<SocketAddr>,
    /// URL under which browsers reach the dashboard, if they use a host name or a proxy.
    #[arg(long, env = "SHOAL_DASHBOARD_URL", value_name = "URL", value_parser = shoal_server::parse_dashboard_url)]
    pub dashboard_url: Option<String>,
    /// Allow no changes through this node's dashboard.
    #[arg(long, env = "SHOAL_DASHBOARD_READ_ONLY")]
    pub dashboard_read_only: bool,
    /// Log format.
    #[arg(long, env = "SHOAL_LOG_FORMAT", value_enum, default_value_t = LogFormat::Human)]
    pub log_format: LogFormat,
    /// Log filter: a level (error, warn, info, debug, trace) or a list such as `info,shoal_mesh::transport=debug`.
    #[arg(long, env = "SHOAL_LOG", value_name = "FILTER", default_value = "info")]
    pub log: String,
    /// The path of the API socket, from the global option that all commands share.
    #[arg(skip = shoal_api::SOCKET)]
    pub socket: PathBuf,
    /// The addresses that were passed to `docker swarm init` or `docker swarm join`.
    #[arg(skip)]
    pub endpoints: shoal_server::Endpoints,
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() || text.len() > LABEL_BYTES_MAX {
        return Err(format!("expected KEY=VALUE of at most {LABEL_BYTES_MAX} bytes, such as disk=ssd"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

fn memory_reserve(text: &str) -> anyhow::Result<u64> {
    match parse_memory(text) {
        Ok(bytes) if bytes == 0 || bytes >= 1 << 20 => Ok(bytes.unsigned_abs()),
        Ok(_) | Err(_) => anyhow::bail!("expected 0 or a size of at least 1m, such as 200m"),
    }
}

fn log_size(text: &str) -> anyhow::Result<u64> {
    match parse_memory(text) {
        Ok(bytes) if bytes >= 1 << 20 => Ok(bytes.unsigned_abs()),
        Ok(_) | Err(_) => anyhow::bail!("expected a size of at least 1m, such as 500m or 2g"),
    }
}

impl UpArgs {
    /// Reads the PEM files given by `--ca-cert` and `--ca-key`, if any.
    pub fn ca(&self) -> anyhow::Result<Option<[String; 2]>> {
        let Some((certificate, key)) = self.ca_cert.as_ref().zip(self.ca_key.as_ref()) else { return Ok(None) };
        Ok(Some([text::read_pem(certificate)?, text::read_pem(key)?]))
    }

    pub fn dashboard(&self) -> shoal_server::DashboardConfig {
        shoal_server::DashboardConfig {
            listen: self.dashboard_listen,
            url: self.dashboard_url.clone(),
            is_read_only: self.dashboard_read_only,
            data_dir: self.data_dir.clone(),
        }
    }

    /// Returns the configuration for image registries.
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

/// Validates a network interface name against the kernel's rules.
fn interface(text: &str) -> Result<String, String> {
    let valid = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b':' && byte != b'%';
    if (1..=15).contains(&text.len()) && text != "." && text != ".." && text.bytes().all(valid) {
        Ok(text.to_owned())
    } else {
        Err("expected at most 15 printable characters without / : and %".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up(line: &str) -> Result<UpArgs, clap::Error> {
        UpArgs::try_parse_from(format!("up {line}").split_whitespace())
    }

    #[test]
    fn help_examples_parse() {
        let examples: Vec<_> = EXAMPLES.lines().filter_map(|line| line.trim().strip_prefix("sudo shoal up")).collect();
        assert!(!examples.is_empty());
        for flags in examples {
            assert!(up(flags).is_ok(), "{flags}");
        }
    }

    #[test]
    fn defaults_match_the_help() {
        let args = up("").unwrap();
        assert_eq!((args.listen.port(), args.interface.as_str()), (7946, "shoal0"));
        assert_eq!((args.mtu, up("--mtu 6000").unwrap().mtu), (1350, 6000));
        assert_eq!(args.dns_listen, ["127.0.0.1:7953".parse().unwrap()]);
        assert!(args.seed.is_empty() && args.upstream.is_empty() && args.name.is_none());
    }

    #[test]
    fn seed_and_dns_listen_are_repeatable() {
        let args = up("--seed a:1 --seed [::1]:2,b:3 --dns-listen 127.0.0.1:0 --dns-listen [::1]:53").unwrap();
        assert_eq!(args.seed, ["a:1", "[::1]:2", "b:3"]);
        assert_eq!(args.dns_listen.len(), 2);
    }

    #[test]
    fn invalid_values_are_rejected() {
        for line in [
            "--seed a",
            "--seed a:0",
            "--seed :1",
            "--name a.b",
            "--listen 1.2.3.4",
            "--interface abcdefghijklmnop",
            "--mtu 1349",
            "--mtu 6001",
            "--log-format xml",
            "--dashboard-url shoal.example.com",
            "--dashboard-url https://example.com/shoal",
        ] {
            assert!(up(line).is_err(), "{line}");
        }
    }
}
