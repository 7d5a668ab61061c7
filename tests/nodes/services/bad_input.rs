//! Tests invalid requests and commands for services.

use anyhow::{Context, Result, ensure};

use crate::support::Lab;

pub(crate) fn invalid_api_requests_are_rejected(lab: &mut Lab) -> Result<()> {
    let huge = vec![b' '; 40 << 20];
    let spec = |name: &str, replicas: &str| {
        format!(
            r#"{{"Name":"{name}","TaskTemplate":{{"ContainerSpec":{{"Image":"whoami:latest"}}}},"Mode":{{"Replicated":{{"Replicas":{replicas}}}}}}}"#
        )
    };

    let invalid = spec("a b/..", "1");
    let taken = spec("web", "1");
    let negative = spec("fine", "-1");
    let cases: [(&str, &str, &[u8], &[u16]); 9] = [
        ("GET", "/nothing/here", b"", &[404]),
        ("PATCH", "/services", b"", &[404, 405]),
        ("GET", "/services/nothing", b"", &[404]),
        ("POST", "/services/create", b"{", &[400]),
        ("POST", "/services/create", b"[1,2]", &[400]),
        ("POST", "/services/create", &huge, &[400, 413]),
        ("POST", "/services/create", invalid.as_bytes(), &[400]),
        ("POST", "/services/create", negative.as_bytes(), &[400]),
        ("POST", "/services/create", taken.as_bytes(), &[409]),
    ];

    for (method, path, body, expected) in cases {
        let (status, answer) = lab.nodes[0].api(method, path, body).with_context(|| format!("{method} {path}"))?;
        let shown = String::from_utf8_lossy(&body[..body.len().min(80)]).into_owned();
        ensure!(expected.contains(&status), "{method} {path} {shown}: {status}, not {expected:?}: {answer}");
        ensure!(answer["message"].as_str().is_some_and(|message| !message.is_empty()), "{method} {path}: {answer}");
    }
    Ok(())
}

pub(crate) fn stale_update_is_out_of_sequence(lab: &mut Lab) -> Result<()> {
    let (_, service) = lab.nodes[0].api("GET", "/services/web", b"")?;
    let spec = service["Spec"].to_string();
    let version = service["Version"]["Index"].as_u64().context("expected a version")?;
    let path = format!("/services/web/update?version={}", version.wrapping_sub(1));
    let (status, answer) = lab.nodes[1].api("POST", &path, spec.as_bytes())?;
    let message = answer["message"].as_str().unwrap_or_default();
    ensure!(status == 500 && message.ends_with("update out of sequence"), "{status} {answer}");
    Ok(())
}

pub(crate) fn invalid_service_commands_fail(lab: &mut Lab) -> Result<()> {
    for line in [
        "service create --detach --name web whoami:latest",
        "service create --detach --name a.b/c whoami:latest",
        "service create --detach --name other --replicas -3 whoami:latest",
        "service create --detach --name other --replicas 99999999999 whoami:latest",
        "service scale web=many",
        "service scale nothing=3",
        "service rm nothing",
        "service ps nothing",
    ] {
        let printed = lab.fails(line)?;
        ensure!(!printed.trim().is_empty(), "{line}: no error message");
    }

    let printed = lab.fails("service create --detach --name ghost nobody/knows:this")?;
    ensure!(printed.contains("nobody/knows:this") && printed.contains("image load"), "{printed}");
    Ok(())
}
