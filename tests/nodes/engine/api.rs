//! Tests the versions of the API, and the options that Docker's newest client sends only to recent versions.

use anyhow::{Result, ensure};

use crate::engine::fixture::{ALONE, Engines, MANAGER, NEWEST_CLIENT};
use crate::support::harness::{Test, named_by_function};
use crate::support::require_tool;

pub(crate) const TESTS: &[(&str, Test<Engines>)] = named_by_function![
    each_client_gets_the_version_that_it_expects,
    newest_client_uses_recent_options,
    older_versions_keep_their_fields,
    queries_can_be_spelled_as_for_docker,
];

fn each_client_gets_the_version_that_it_expects(engines: &mut Engines) -> Result<()> {
    let own = env!("CARGO_PKG_VERSION");
    for script in ["docker version -f {{.Server.Version}}", "docker info -f {{.ServerVersion}}"] {
        engines.prints(ALONE, script, &format!("29.2.0+shoal.{own}"))?;
    }
    engines.prints(ALONE, "shoal version -f {{.Server.Version}}", own)?;

    let info = "docker info -f '{{.LoggingDriver}} {{.DefaultRuntime}} {{.CPUShares}} {{.MemoryLimit}}'";
    engines.prints(ALONE, info, "json-file runc true true")
}

fn newest_client_uses_recent_options(engines: &mut Engines) -> Result<()> {
    let docker = require_tool(NEWEST_CLIENT)?.display().to_string();
    let script = "docker network create --subnet 172.29.9.0/24 recent
        docker tag box:1 moving:1
        option=com.docker.network.endpoint.sysctls=net.ipv4.conf.IFNAME.arp_ignore
        docker run -d --name one --annotation a=b --network name=recent,driver-opt=$option=1 moving:1
        docker network connect --gw-priority 5 --driver-opt $option=2 bridge one
        docker rmi moving:1";
    engines.sh(ALONE, &format!("hash -p '{docker}' docker; {script}"))?;

    let image = engines.sh(ALONE, "docker images -q box:1")?;
    for (command, expected) in [
        ("version -f {{.Client.APIVersion}}", "1.53"),
        ("exec one cat /proc/sys/net/ipv4/conf/eth{0,1}/arp_ignore", "1\n2"),
        ("exec one ip route | awk '/default/ { print $5 }'", "eth1"),
        ("ps -f annotation=a=b --format {{.Image}}", &image),
        ("images box:1 --format {{.Containers}}", "1"),
        ("system df --format '{{.Type}} {{.TotalCount}} {{.Active}}' | grep Containers", "Containers 1 1"),
        ("system df -v --format '{{range .Containers}}{{.Names}}{{end}}'", "one"),
        ("network inspect recent | jq -c '[.[0].Status.IPAM.Subnets[][]] | sort'", "[4,252]"),
        ("image inspect --platform linux -f {{.Os}} box:1", "linux"),
    ] {
        engines.prints(ALONE, &format!("'{docker}' {command}"), expected)?;
    }

    engines.fails(ALONE, &format!("'{docker}' rmi --force --platform linux/s390x box:1"), "another platform")?;
    engines.sh(ALONE, "docker rm -f one; docker network rm recent").map(drop)
}

fn older_versions_keep_their_fields(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "docker network create older; docker run -d --name one --network older box:1")?;
    let host = engines.host(ALONE);
    for (prefix, has_alias) in [("", false), ("/v1.24", true), ("/v1.44.0", true), ("/v1.53", false)] {
        let network = &host.get(&format!("{prefix}/containers/one/json"))?["NetworkSettings"];
        ensure!(network["IPAddress"].is_string(), "{prefix}: {network}");
        ensure!(network["Networks"]["older"]["Aliases"].is_array() == has_alias, "{prefix}: {network}");
        ensure!(host.get(&format!("{prefix}/system/df?type=image"))?["Images"].is_array());
    }

    let counters = &host.get("/containers/one/stats?stream=&one-shot=1")?["memory_stats"]["stats"];
    ensure!(counters["rss"].as_u64().or(counters["anon"].as_u64()).is_some(), "{counters}");
    engines.sh(ALONE, "docker rm -f one; docker network rm older").map(drop)
}

fn queries_can_be_spelled_as_for_docker(engines: &mut Engines) -> Result<()> {
    const CURL: &str = "curl -sS --fail-with-body --unix-socket $SHOAL_SOCKET";
    engines.sh(MANAGER, "docker run --name ended box:1 true")?;

    for (path, query, filter, expected) in [
        ("containers/json", "all= False ", r#"any(.Names == ["/ended"])"#, "false"),
        ("containers/json", "all=yes", r#"any(.Names == ["/ended"])"#, "true"),
        ("nodes", "filters=null", "length > 1", "true"),
        ("nodes", r#"filters={"role":["MANAGER"],"membership":["Accepted"]}"#, "length", "1"),
        ("tasks", r#"filters={"desired-state":["Orphaned"]}"#, "length", "0"),
    ] {
        let script = format!("{CURL} -G --data-urlencode '{query}' localhost/{path} | jq '{filter}'");
        engines.prints(MANAGER, &script, expected)?;
    }
    engines.sh(MANAGER, &format!("{CURL} 'localhost/containers/ended/logs?stdout=1&tail=ALL&since=-62135596800'"))?;

    let before = engines.host(MANAGER).get("/swarm")?;
    let path = format!("swarm/update?version={}&rotateWorkerToken=F", before["Version"]["Index"]);
    engines.sh(MANAGER, &format!("{CURL} --json '{}' 'localhost/{path}'", before["Spec"]))?;
    ensure!(engines.host(MANAGER).get("/swarm")?["JoinTokens"] == before["JoinTokens"]);
    Ok(())
}
