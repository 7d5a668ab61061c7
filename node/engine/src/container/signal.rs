//! Parses the names and numbers of signals.

/// Returns the number of a container's stop signal, which is SIGTERM unless `name` is a valid signal.
pub(crate) fn signal_or_default(name: Option<&str>) -> i32 {
    name.and_then(parse_signal).unwrap_or(nix::sys::signal::Signal::SIGTERM as i32)
}

/// Parses the number or the name of any signal, including real-time signals.
pub fn parse_signal(name: &str) -> Option<i32> {
    signal(name).or_else(|| real_time_signal(name)).filter(|number| (1..=64).contains(number))
}

/// Parses a signal number, or a signal name with or without the `SIG` prefix.
pub(crate) fn signal(name: &str) -> Option<i32> {
    let name = name.to_ascii_uppercase();
    let full = if name.starts_with("SIG") { name.clone() } else { format!("SIG{name}") };
    let full = match full.as_str() {
        "SIGCLD" => "SIGCHLD",
        "SIGIOT" => "SIGABRT",
        "SIGPOLL" => "SIGIO",
        other => other,
    };
    name.parse().ok().or_else(|| full.parse::<nix::sys::signal::Signal>().ok().map(|signal| signal as i32))
}

/// Parses a name such as `SIGRTMIN+3`, which stops systemd. The `SIG` prefix is optional.
pub fn real_time_signal(name: &str) -> Option<i32> {
    const RTMIN: i32 = 34;
    const RTMAX: i32 = 64;

    let upper = name.to_ascii_uppercase();
    let name = upper.trim_prefix("SIG");
    let from = |prefix: &str, base: i32| match name.strip_prefix(prefix)? {
        "" => Some(base),
        offset if offset.starts_with(['+', '-']) => base.checked_add(offset.parse().ok()?),
        _ => None,
    };
    from("RTMIN", RTMIN).or_else(|| from("RTMAX", RTMAX)).filter(|number| (RTMIN..=RTMAX).contains(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stop signal of an image arrives as it was written.
    #[test]
    fn stop_signal_can_be_a_real_time_signal() {
        for (name, number) in [("SIGRTMIN+3", 37), ("rtmax-1", 63), ("SIGRTMAX+1", 15), ("SIGQUIT", 3), ("iot", 6)] {
            assert_eq!(signal_or_default(Some(name)), number, "{name}");
        }
    }
}
