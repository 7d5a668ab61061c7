//! Parses the query and the headers of a build request.

use std::collections::BTreeMap;
use std::net::IpAddr;

use axum::http::HeaderMap;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use shoal_builder::Options;
use shoal_containers::HostFeatures;
use shoal_images::registry::Login;
use shoal_images::{ImageStore, Reference};

use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Params;
use crate::images::{auth, require_own_platform, tag};

const TAGS_MAX: usize = 100;
/// The numeric resource limits, as query parameters and as flags.
const RESOURCES: &[(&str, &str)] = &[
    ("memory", "memory"),
    ("memswap", "memory-swap"),
    ("cpushares", "cpu-shares"),
    ("cpuperiod", "cpu-period"),
    ("cpuquota", "cpu-quota"),
    ("shmsize", "shm-size"),
];

/// The parts of a request that the node handles itself.
pub(super) struct BuildRequest {
    pub(super) tags: Vec<Reference>,
    pub(super) is_quiet: bool,
    /// Whether to pull base images that the node already has.
    pub(super) pull: bool,
    pub(super) network: String,
    /// The credentials for base images, keyed by registry.
    pub(super) logins: BTreeMap<String, Login>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Ulimit {
    name: String,
    soft: i64,
    hard: i64,
}

impl BuildRequest {
    pub(super) fn read(params: &Params, headers: &HeaderMap) -> Result<Self, ApiError> {
        reject_unsupported(params)?;

        let tags = params.all("t").filter(|name| !name.is_empty()).map(tag::parse).collect::<Result<Vec<_>, _>>()?;
        if tags.len() > TAGS_MAX {
            return Err(ApiError::BadRequest(format!("a build can have at most {TAGS_MAX} tags")));
        }

        Ok(Self {
            tags,
            is_quiet: params.flag("q"),
            pull: params.flag("pull"),
            network: params.text("networkmode").unwrap_or("default").to_owned(),
            logins: auth::logins(headers)?,
        })
    }
}

fn reject_unsupported(params: &Params) -> Result<(), ApiError> {
    require_own_platform(params, "building")?;

    let is = |name, test: fn(&str) -> bool| params.text(name).is_some_and(test);
    let is_git = |url: &str| url.starts_with("git") || url.ends_with(".git") || url.contains(".git#");
    // Terraform's legacy builder asks for BuildKit, but uploads its context and reads the classic output. BuildKit's
    // own clients name a session as the remote context.
    let needs_buildkit = match params.text("version") {
        None | Some("1") => false,
        Some("2") => params.text("remote").is_some(),
        Some(_) => true,
    };
    let unsupported = [
        (needs_buildkit, "docker build with BuildKit", "set DOCKER_BUILDKIT=0"),
        (is("outputs", |list| !matches!(list, "[]" | "null")), "build outputs", "use `docker cp` or `docker save`"),
        (is("remote", is_git), "a Git repository as a remote context", "clone it and send its files"),
        (is("remote", |_| true) && is("secretsizes", |_| true), "secrets with a remote context", "send its files"),
        (is("isolation", |mode| mode != "default"), "build --isolation", "remove the option"),
        (is("cgroupparent", |_| true), "build --cgroup-parent", "use the CPU and memory options"),
        (is("securityopt", |_| true), "build --security-opt", "remove the option"),
        (is("networkmode", |mode| mode.starts_with("container:")), "build --network container:", "name a network"),
        (params.flag("squash"), "build --squash", "use a multi-stage build"),
    ];

    match unsupported.into_iter().find(|(is_requested, _, _)| *is_requested) {
        Some((_, feature, instead)) => Err(ApiError::not_supported(feature, instead)),
        None => Ok(()),
    }
}

/// Returns the options for the builder.
pub(super) fn options(store: &ImageStore, params: &Params) -> Result<Options, ApiError> {
    let arguments: BTreeMap<String, Option<String>> = json(params, "buildargs")?;
    let ulimits: Vec<Ulimit> = json(params, "ulimits")?;

    // In Docker's classic builder, `cachefrom` restricts the cache to the listed images.
    let cache_from: Vec<String> = json(params, "cachefrom")?;
    let has_cache_source = cache_from.is_empty() || cache_from.iter().any(|name| store.resolve(name).is_some());

    Ok(Options {
        // Docker reads the first value. docker-py sends the contents of the file as a second value.
        dockerfile: params.all("dockerfile").next().filter(|name| !name.is_empty()).map(str::to_owned),
        target: params.text("target").map(str::to_owned),
        arguments: arguments.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
        labels: json(params, "labels")?,
        secrets: json(params, "secretsizes")?,
        no_cache: params.flag("nocache") || !has_cache_source,
        hosts: params.all("extrahosts").filter(|host| !host.is_empty()).map(host).collect::<Result<_, _>>()?,
        ulimits: ulimits.into_iter().map(|limit| (limit.name, (limit.soft, limit.hard))).collect(),
        resources: resources(params)?,
    })
}

fn resources(params: &Params) -> Result<BTreeMap<&'static str, String>, ApiError> {
    let mut resources = BTreeMap::new();
    for &(name, flag) in RESOURCES {
        let value: i64 = json(params, name)?;
        if value > 0 || name == "memswap" && value == -1 {
            resources.insert(flag, value.to_string());
        }
    }

    // As in a container, a step can use as much swap as memory. buildah would leave swap unlimited.
    let memory: i64 = json(params, "memory")?;
    if let Some(total) = memory.checked_mul(2).filter(|total| *total > 0)
        && HostFeatures::get().limits_swap
    {
        resources.entry("memory-swap").or_insert_with(|| total.to_string());
    }

    for (name, flag) in [("cpusetcpus", "cpuset-cpus"), ("cpusetmems", "cpuset-mems")] {
        resources.extend(params.text(name).map(|value| (flag, value.to_owned())));
    }
    Ok(resources)
}

fn host(text: &str) -> Result<(String, IpAddr), ApiError> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    text.split_once(['=', ':'])
        .filter(|(name, _)| is_name(name))
        .and_then(|(name, address)| Some((name.to_owned(), address.trim_matches(['[', ']']).parse().ok()?)))
        .ok_or_else(|| ApiError::BadRequest(format!("invalid extra host {:?}: expected NAME:IP", abbreviate(text))))
}

/// Parses a parameter that contains JSON. Clients send `null` for an empty value.
fn json<T: DeserializeOwned + Default>(params: &Params, name: &str) -> Result<T, ApiError> {
    serde_json::from_str::<Option<T>>(params.text(name).unwrap_or("null"))
        .map(Option::unwrap_or_default)
        .map_err(|error| ApiError::BadRequest(format!("invalid {name}: {}", abbreviate(&error.to_string()))))
}
