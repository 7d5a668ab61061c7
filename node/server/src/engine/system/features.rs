//! The fields of `/info` that describe the host's features and the daemon's settings.

use std::collections::HashMap;
use std::path::Path;
use std::{env, fs};

use bollard::models::{
    Commit, FirewallInfo, IndexInfo, RegistryServiceConfig, Runtime, SystemInfo, SystemInfoCgroupDriverEnum,
    SystemInfoCgroupVersionEnum as CgroupVersion, SystemInfoIsolationEnum,
};
use shoal_api::release;
use shoal_containers::HostFeatures;
use shoal_images::registry::RegistryConfig;

/// The only name that `--runtime` accepts, whichever program creates the containers.
const RUNTIME: &str = "runc";
const DOCKER_HUB: &str = "docker.io";

pub(super) fn info(runtime: &Path, registries: &RegistryConfig) -> SystemInfo {
    let host = HostFeatures::get();
    let runtime = Runtime { path: Some(runtime.display().to_string()), ..Runtime::default() };
    let forwarding = fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap_or_default();

    let mut security_options = vec!["name=seccomp,profile=builtin".to_owned(), "name=cgroupns".to_owned()];
    if host.has_apparmor {
        security_options.insert(0, "name=apparmor".to_owned());
    }

    SystemInfo {
        memory_limit: Some(host.limits_memory),
        swap_limit: Some(host.limits_swap),
        oom_kill_disable: Some(host.limits_memory && host.has_cgroup_v1),
        cpu_cfs_period: Some(host.limits_cpu),
        cpu_cfs_quota: Some(host.limits_cpu),
        cpu_shares: Some(host.limits_cpu),
        cpu_set: Some(host.has_cpusets),
        pids_limit: Some(host.limits_pids),
        cgroup_driver: Some(SystemInfoCgroupDriverEnum::CGROUPFS),
        cgroup_version: Some(if host.has_cgroup_v1 { CgroupVersion::_1 } else { CgroupVersion::_2 }),
        security_options: Some(security_options),
        ipv4_forwarding: Some(forwarding.trim() == "1"),
        firewall_backend: Some(FirewallInfo { driver: Some("nftables".to_owned()), info: None }),

        logging_driver: Some("json-file".to_owned()),
        runtimes: Some([(RUNTIME.to_owned(), runtime)].into()),
        default_runtime: Some(RUNTIME.to_owned()),
        isolation: Some(SystemInfoIsolationEnum::EMPTY),
        init_binary: Some("shoal-init".to_owned()),
        init_commit: Some(Commit { id: Some(release::commit().to_owned()) }),
        containerd_commit: Some(Commit { id: Some(String::new()) }),
        runc_commit: Some(Commit { id: Some(String::new()) }),
        n_goroutines: Some(0),

        registry_config: Some(show_registries(registries)),
        http_proxy: Some(proxy_setting("HTTP_PROXY")),
        https_proxy: Some(proxy_setting("HTTPS_PROXY")),
        no_proxy: Some(proxy_setting("NO_PROXY")),
        ..SystemInfo::default()
    }
}

fn show_registries(config: &RegistryConfig) -> RegistryServiceConfig {
    let mirrors: Vec<String> = config.mirrors.iter().map(|mirror| without_credentials(mirror)).collect();
    let mut subnets = vec!["::1/128".to_owned(), "127.0.0.0/8".to_owned()];
    let hub = IndexInfo { mirrors: Some(mirrors.clone()), ..index(DOCKER_HUB, true) };
    let mut indexes = HashMap::from([(DOCKER_HUB.to_owned(), hub)]);

    for entry in &config.insecure {
        if entry.parse::<ipnet::IpNet>().is_ok() {
            subnets.push(entry.clone());
        } else {
            indexes.insert(entry.clone(), index(entry, false));
        }
    }
    RegistryServiceConfig {
        insecure_registry_cidrs: Some(subnets),
        index_configs: Some(indexes),
        mirrors: Some(mirrors),
    }
}

fn index(name: &str, is_secure: bool) -> IndexInfo {
    IndexInfo {
        name: Some(name.to_owned()),
        mirrors: Some(Vec::new()),
        secure: Some(is_secure),
        official: Some(name == DOCKER_HUB),
    }
}

fn proxy_setting(name: &str) -> String {
    without_credentials(&env::var(name).or_else(|_| env::var(name.to_ascii_lowercase())).unwrap_or_default())
}

fn without_credentials(url: &str) -> String {
    let Some((before, host)) = url.rsplit_once('@') else { return url.to_owned() };
    match before.split_once("://") {
        Some((scheme, _)) => format!("{scheme}://xxxxx:xxxxx@{host}"),
        None => format!("xxxxx:xxxxx@{host}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registries_are_shown_without_credentials() {
        let shown = show_registries(&RegistryConfig {
            mirrors: vec!["https://ann:p@ss@mirror.test".to_owned()],
            insecure: vec!["192.0.2.0/24".to_owned(), "cache.test:5000".to_owned()],
            ..RegistryConfig::default()
        });

        assert_eq!(shown.mirrors.unwrap(), ["https://xxxxx:xxxxx@mirror.test"]);
        assert_eq!(shown.insecure_registry_cidrs.unwrap(), ["::1/128", "127.0.0.0/8", "192.0.2.0/24"]);
        assert_eq!(shown.index_configs.unwrap()["cache.test:5000"].secure, Some(false));
    }
}
