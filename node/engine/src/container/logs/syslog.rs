//! Parses the options of the `syslog` driver, and formats its messages as Docker does (RFC 3164, 5424 and 5425).

use std::path::PathBuf;

use shoal_containers::log::LogLine;
use shoal_images::registry::TlsFiles;

use super::destination::Address;
use super::options::Unread;

/// The facilities in the order of their numbers. Numbers 12 to 15 have no name.
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "", "", "",
    "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];
const DAEMON: usize = 3;
const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
const DEFAULT_PORT: u16 = 514;
const LOCAL_SOCKET: &str = "/dev/log";

#[derive(Clone, Debug)]
pub(super) struct Syslog {
    pub(super) address: Address,
    facility: usize,
    format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// RFC 3164 without a host name.
    Unix,
    Rfc3164,
    Rfc5424,
    Rfc5424Micro,
}

/// Returns the syslog severity of a line: `err` for standard error, and `info` otherwise.
pub(super) fn severity(line: &LogLine) -> usize {
    if line.stream == "stderr" { 3 } else { 6 }
}

impl Syslog {
    pub(super) fn parse(options: &mut Unread) -> Result<Self, String> {
        let tls = tls_files(options)?;
        let expected = "tcp://, tcp+tls:// or udp:// with HOST[:PORT], or unix:// or unixgram:// with a path";
        let address = options.parsed("syslog-address", expected, |text| address(text, tls))?;

        let facility = options.parsed("syslog-facility", "a name such as local0, or a number up to 23", |text| {
            let number = text.parse().ok().filter(|number| *number < FACILITIES.len());
            number.or_else(|| FACILITIES.iter().position(|name| *name == text))
        })?;
        let format = options.parsed("syslog-format", "rfc3164, rfc5424 or rfc5424micro", |text| match text {
            "rfc3164" => Some(Format::Rfc3164),
            "rfc5424" => Some(Format::Rfc5424),
            "rfc5424micro" => Some(Format::Rfc5424Micro),
            _ => None,
        })?;

        Ok(Self {
            address: address.unwrap_or_else(|| Address::Unix(LOCAL_SOCKET.into())),
            facility: facility.unwrap_or(DAEMON),
            format: format.unwrap_or(Format::Unix),
        })
    }

    /// Returns the framed message for a line, or `None` if the line is empty. All times are in UTC.
    pub(super) fn message(&self, line: &LogLine, tag: &str, hostname: &str, pid: u32) -> Option<Vec<u8>> {
        let text = Some(line.log.trim_end_matches('\n')).filter(|text| !text.is_empty())?;
        let priority = self.facility * 8 + severity(line);

        // The time has the form 2024-02-29T12:34:56.000000789Z.
        let time = &line.time;
        let month = MONTHS.get(time.get(5..7)?.parse::<usize>().ok()?.checked_sub(1)?)?;
        let stamp = format!("{month} {:>2} {}", time.get(8..10)?.trim_start_matches('0'), time.get(11..19)?);
        let header = match self.format {
            Format::Unix => format!("{stamp} {tag}[{pid}]:"),
            Format::Rfc3164 => format!("{stamp} {hostname} {tag}[{pid}]:"),
            Format::Rfc5424 => format!("1 {}Z {hostname} {tag} {pid} {tag} -", time.get(..19)?),
            Format::Rfc5424Micro => format!("1 {}Z {hostname} {tag} {pid} {tag} -", time.get(..26)?),
        };

        let message = format!("<{priority}>{header} {text}\n");
        let has_length =
            matches!((&self.address, self.format), (Address::Tls(..), Format::Rfc5424 | Format::Rfc5424Micro));
        Some(if has_length { format!("{} {message}", message.len()) } else { message }.into_bytes())
    }
}

fn tls_files(options: &mut Unread) -> Result<TlsFiles, String> {
    let mut path = |option| options.text(option).map(PathBuf::from);
    let ca = path("syslog-tls-ca-cert");
    let certificate = path("syslog-tls-cert");
    let key = path("syslog-tls-key");
    if certificate.is_some() != key.is_some() {
        return Err("the log options syslog-tls-cert and syslog-tls-key must be used together".to_owned());
    }

    let skip_verify = options.boolean("syslog-tls-skip-verify")?.unwrap_or(false);
    Ok(TlsFiles { ca, identity: certificate.zip(key), skip_verify })
}

fn address(text: &str, tls: TlsFiles) -> Option<Address> {
    let (scheme, rest) = text.split_once("://")?;
    match scheme {
        "unix" | "unixgram" => rest.starts_with('/').then(|| Address::Unix(rest.into())),
        "udp" => with_port(rest).map(Address::Udp),
        "tcp" => with_port(rest).map(Address::Tcp),
        "tcp+tls" => with_port(rest).map(|server| Address::Tls(server, tls)),
        _ => None,
    }
}

/// Converts `HOST[:PORT][/]` to `HOST:PORT`.
fn with_port(text: &str) -> Option<String> {
    let server = text.trim_end_matches('/');
    let (host, port) = match server.rsplit_once(':').filter(|_| !server.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (server, DEFAULT_PORT),
    };

    let is_host =
        !host.is_empty() && host.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-[]:".contains(letter));
    is_host.then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::super::options::Server;
    use super::super::options::tests::parsed;
    use super::*;

    fn message(options: &str, stream: &str, log: &str) -> Option<String> {
        let Some(Server::Syslog(syslog)) = parsed("syslog", options).unwrap().server else { panic!("{options}") };
        let time = "2024-02-09T12:34:56.123456789Z".to_owned();
        let line = LogLine { log: log.to_owned(), stream: stream.to_owned(), time };
        syslog.message(&line, "web", "host", 7).map(|bytes| String::from_utf8(bytes).unwrap())
    }

    #[test]
    fn messages_have_dockers_formats() {
        for (options, expected) in [
            ("", "<30>Feb  9 12:34:56 web[7]: a\n"),
            ("syslog-format=rfc3164 syslog-facility=local1", "<142>Feb  9 12:34:56 host web[7]: a\n"),
            ("syslog-format=rfc5424 syslog-facility=1", "<14>1 2024-02-09T12:34:56Z host web 7 web - a\n"),
            (
                "syslog-format=rfc5424micro syslog-address=tcp+tls://a",
                "53 <30>1 2024-02-09T12:34:56.123456Z host web 7 web - a\n",
            ),
        ] {
            assert_eq!(message(options, "stdout", "a\n").unwrap(), expected);
        }

        assert!(message("", "stderr", "a").unwrap().starts_with("<27>"));
        assert_eq!(message("", "stdout", "\n"), None);
    }

    #[test]
    fn port_defaults_to_514() {
        let expected = ["a:514", "a:1", "[::1]:514", "[::1]:2"].map(|server| Some(server.to_owned()));
        assert_eq!(["a", "a:1/", "[::1]", "[::1]:2"].map(with_port), expected);
    }
}
