//! Lists the endpoints to try for an image, in order.
//!
//! The rules match Docker's. Mirrors apply only to Docker Hub, and the registry itself comes last. Plain HTTP is
//! allowed only for loopback registries and for registries that are configured as insecure.

use super::{RegistryConfig, insecure::is_insecure};
use crate::reference::Reference;

/// Docker Hub's domain in references, and the host that serves its API.
const HUB: &str = "docker.io";
const HUB_HOST: &str = "registry-1.docker.io";

/// A registry or mirror, with the scheme to use for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) is_tls: bool,
    /// The `host[:port]`.
    pub(super) host: String,
    /// The `user:password@` prefix from a mirror's URL, or an empty string. It is separate from `host` so that
    /// messages and logs do not show it.
    user_info: String,
    /// `true` for the registry named in the image reference, and `false` for a mirror.
    pub(super) is_origin: bool,
    /// `true` if the certificate is not verified.
    pub(super) is_insecure: bool,
}

impl Endpoint {
    /// Returns the endpoints for an image, mirrors first.
    pub(super) fn of(reference: &Reference, config: &RegistryConfig) -> Vec<Self> {
        let mirrors = config.mirrors.iter().filter(|_| reference.domain() == HUB);
        let mirrors = mirrors.flat_map(|mirror| Self::of_mirror(mirror, config));
        mirrors.chain(Self::of_registry(reference.domain(), config)).collect()
    }

    /// Returns the endpoints of the registry itself, without mirrors.
    pub(super) fn of_registry(registry: &str, config: &RegistryConfig) -> Vec<Self> {
        let host = if registry == HUB || registry == "index.docker.io" { HUB_HOST } else { registry };
        Self::both(host, config, true)
    }

    fn of_mirror(mirror: &str, config: &RegistryConfig) -> Vec<Self> {
        let mirror = mirror.trim_end_matches('/');
        match mirror.split_once("://") {
            Some((scheme, authority)) => vec![Self::new(authority, scheme != "http", false).configured(config)],
            None => Self::both(mirror, config, false),
        }
    }

    pub(super) fn new(authority: &str, is_tls: bool, is_origin: bool) -> Self {
        let host_start = authority.rfind('@').map_or(0, |at| at + 1);
        let (user_info, host) = authority.split_at(host_start);
        Self { is_tls, host: host.to_owned(), user_info: user_info.to_owned(), is_origin, is_insecure: false }
    }

    fn configured(self, config: &RegistryConfig) -> Self {
        Self { is_insecure: is_insecure(&self.host, &config.insecure), ..self }
    }

    fn both(host: &str, config: &RegistryConfig, is_origin: bool) -> Vec<Self> {
        let tls = Self::new(host, true, is_origin).configured(config);
        let plain = Self { is_tls: false, ..tls.clone() };
        if tls.is_insecure { vec![tls, plain] } else { vec![tls] }
    }

    /// Returns `scheme://host[:port]`.
    pub(super) fn base(&self) -> String {
        format!("{}://{}", self.scheme(), self.host)
    }

    /// Returns the URL of the API root, including the user info. Do not show it in messages.
    pub(super) fn api_root(&self) -> String {
        format!("{}://{}{}/v2/", self.scheme(), self.user_info, self.host)
    }

    fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bases(image: &str, config: &RegistryConfig) -> Vec<String> {
        Endpoint::of(&image.parse().unwrap(), config).iter().map(Endpoint::base).collect()
    }

    #[test]
    fn plain_http_needs_loopback_or_insecure() {
        let config = RegistryConfig { insecure: vec!["cache.lan:5000".to_owned()], ..RegistryConfig::default() };
        for host in ["localhost:5000", "127.0.0.1:5000", "127.9.8.7", "[::1]:5000", "cache.lan:5000"] {
            let both = [format!("https://{host}"), format!("http://{host}")];
            assert_eq!(bases(&format!("{host}/web"), &config), both);
        }

        for host in ["cache.lan:5001", "128.0.0.1:5000", "127.0.0.1.example.org", "localhost.example.org", "[::2]:1"] {
            assert_eq!(bases(&format!("{host}/web"), &config), [format!("https://{host}")]);
        }
    }

    #[test]
    fn mirrors_come_first_and_only_for_docker_hub() {
        let mirrors = vec!["http://mirror:5000/".to_owned(), "mirror.example.org".to_owned()];
        let config = RegistryConfig { mirrors, ..RegistryConfig::default() };
        let hub = "https://registry-1.docker.io";
        assert_eq!(bases("web", &config), ["http://mirror:5000", "https://mirror.example.org", hub]);
        assert_eq!(bases("example.org/web", &config), ["https://example.org"]);

        let origins: Vec<bool> = Endpoint::of(&"web".parse().unwrap(), &config).iter().map(|e| e.is_origin).collect();
        assert_eq!(origins, [false, false, true]);
    }

    #[test]
    fn mirror_host_excludes_the_password() {
        let mirror = &Endpoint::of_mirror("https://anna:geheim@mirror:5000/", &RegistryConfig::default())[0];
        assert_eq!(mirror.host, "mirror:5000");
        assert_eq!(mirror.api_root(), "https://anna:geheim@mirror:5000/v2/");
    }
}
