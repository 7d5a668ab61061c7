//! Runs Pebble, the ACME test server, and its DNS server on a host of their own.

use std::fs;
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::support::hosts::Host;
use crate::support::{inside, until};

/// The CA refuses orders for this name.
pub(crate) const BLOCKED: &str = "blocked.shoal.test";
/// The port of the CA whose certificates are valid for 90 days.
pub(crate) const LONG: u16 = 14_000;
/// The port of the CA whose certificates are valid for [`SHORT_SECONDS`].
pub(crate) const SHORT: u16 = 14_001;
const SHORT_SECONDS: u64 = 12;
/// The port of the CA that requires external account binding. Nodes reach it through `front.py` on port [`LONG`].
pub(crate) const BINDING: u16 = 14_005;
const MAC_KEY: &str = "YSB0ZXN0IGtleSB3aXRoIHRoaXJ0eS10d28gYnl0ZXM";

pub(crate) struct Ca {
    pub(crate) host: Host,
    servers: Vec<Child>,
    /// The timeout of [`Self::served_by`]. It is short for the tests that expect some handshakes to hang.
    handshake_seconds: u64,
}

impl Ca {
    /// Starts both CAs and the DNS server. The host also answers on port 80, as a server outside the cluster.
    pub(crate) fn start(host: Host) -> Result<Self> {
        let mut ca = Self { host, servers: Vec::new(), handshake_seconds: 2 };
        let address = ca.host.node.address.clone();
        ca.create_certificate("server", &format!("IP:{address}"))?;

        let mut dns = Command::new("pebble-challtestsrv");
        dns.args(["-dns01", &format!("{address}:53"), "-http01", &format!("{address}:80")]);
        dns.args(["-management", "127.0.0.1:8055", "-https01=", "-tlsalpn01=", "-defaultIPv4=", "-defaultIPv6="]);
        ca.spawn("dns", dns)?;

        ca.start_pebble(LONG, 90 * 24 * 3_600)?;
        ca.start_pebble(SHORT, SHORT_SECONDS)?;
        Ok(ca)
    }

    /// Starts Knot, one CA, and the servers of `front.py`, whose CDN forwards to `node`.
    pub(crate) fn start_with_knot(host: Host, node: &str) -> Result<Self> {
        let mut ca = Self { host, servers: Vec::new(), handshake_seconds: 30 };
        let address = ca.host.node.address.clone();
        ca.create_certificate("server", &format!("IP:{address}"))?;
        fs::write(ca.path("mac.env"), MAC_KEY)?;
        fs::write(ca.path("zones.sh"), include_str!("zones.sh"))?;
        ca.shell(&format!("sh zones.sh {address}"))?;

        let mut knot = Command::new("knotd");
        knot.args(["--config", "knot.conf"]);
        ca.spawn("dns", knot)?;
        until("Knot is ready", || ca.shell(&format!("dig +short @{address} NS shoal.test | grep ^ns")))?;

        ca.start_pebble(BINDING, 3_600)?;
        let mut front = Command::new("python3");
        front.args(["-c", include_str!("front.py"), &address, node]);
        ca.spawn("front", front)?;
        until("the front is ready", || ca.shell(&format!("curl -fsSk --noproxy '*' {}", ca.directory(LONG))))?;
        Ok(ca)
    }

    fn start_pebble(&mut self, port: u16, seconds: u64) -> Result<()> {
        let address = self.host.node.address.clone();
        let config = json!({ "pebble": {
            "listenAddress": format!("{address}:{port}"),
            "managementListenAddress": format!("{address}:{}", port + 1_000),
            "certificate": self.path("server.crt"), "privateKey": self.path("server.key"),
            "httpPort": 80, "tlsPort": 443, "domainBlocklist": [BLOCKED], "certificateValidityPeriod": seconds,
            "externalAccountBindingRequired": port == BINDING, "externalAccountMACKeys": { "customer": MAC_KEY },
        }});
        let path = self.path(&format!("{port}.json"));
        fs::write(&path, config.to_string())?;

        let mut pebble = Command::new("pebble");
        pebble.args(["-config", &path, "-dnsserver", &format!("{address}:53")]);
        pebble.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "0")]);
        self.spawn(&port.to_string(), pebble)?;

        let fetch = format!("curl -fsS --noproxy '*' --cacert server.crt https://{address}:{}/roots/0", port + 1_000);
        until("the CA is ready", || self.shell(&format!("{fetch} >> roots.pem"))).map(drop)
    }

    /// Starts a server in the directory of the host. Its output goes to the file `NAME.log`.
    pub(crate) fn spawn(&mut self, name: &str, mut command: Command) -> Result<()> {
        let log = fs::File::create(self.path(&format!("{name}.log")))?;
        command.current_dir(&self.host.node.directory).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.servers.push(inside(&self.host.node.namespace, move || command.spawn())??);
        Ok(())
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.host.node.directory.join(name).display().to_string()
    }

    pub(crate) fn shell(&self, line: &str) -> Result<String> {
        self.host.shell(&format!("cd {} && {line}", self.path("")))
    }

    pub(crate) fn directory(&self, port: u16) -> String {
        format!("https://{}:{port}/dir", self.host.node.address)
    }

    /// Writes a trusted, self-signed certificate to `NAME.crt`, its key to `NAME.key`, and both to `NAME.pem`.
    /// Returns its serial number.
    pub(crate) fn create_certificate(&self, name: &str, names: &str) -> Result<String> {
        self.shell(&format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN={name} \
             -addext 'subjectAltName={names}' -keyout {name}.key -out {name}.crt && cat {name}.crt >> roots.pem && \
             cat {name}.crt {name}.key > {name}.pem"
        ))?;
        self.shell(&format!("openssl x509 -noout -serial -in {name}.crt"))
    }

    /// Replaces the A records of a name.
    pub(crate) fn point(&self, name: &str, addresses: &[&str]) -> Result<()> {
        for path in ["clear-a", "add-a"] {
            let body = json!({ "host": name, "addresses": addresses });
            until("DNS has the record", || {
                self.shell(&format!("curl -fsS --noproxy '*' -d '{body}' http://127.0.0.1:8055/{path}"))
            })?;
        }
        Ok(())
    }

    /// Returns the number of orders that a CA has created.
    pub(crate) fn orders(&self, port: u16) -> usize {
        self.count(port, "Added order ")
    }

    /// Returns the number of certificates that a CA has issued.
    pub(crate) fn issued(&self, port: u16) -> usize {
        self.count(port, "Issued certificate serial")
    }

    fn count(&self, port: u16, text: &str) -> usize {
        fs::read_to_string(self.path(&format!("{port}.log"))).unwrap_or_default().matches(text).count()
    }

    /// Connects from a host to itself, and returns the serial number of a certificate that is valid for `name`.
    pub(crate) fn served_by(&self, host: &Host, name: &str) -> Result<String> {
        let address = &host.node.address;
        let roots = self.path("roots.pem");
        let timeout = format!("timeout {}", self.handshake_seconds);
        let printed = host.shell(&format!(
            "handshake=$({timeout} openssl s_client -connect {address}:443 -servername {name} -verify_hostname {name} \
             -CAfile {roots} -verify_return_error </dev/null 2>&1) && echo \"$handshake\" | openssl x509 -noout -serial"
        ))?;
        ensure!(printed.starts_with("serial="), "{printed}");
        Ok(printed)
    }
}

impl Drop for Ca {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
        self.host.remove();
    }
}
