//! Speaks Docker's volume plugin protocol: JSON in HTTP POST requests, with one connection for each call.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde_json::Value;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::reports::plugins::Scope;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1+json";
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// The length to which a plugin's error message is shortened, in characters.
const MESSAGE_CHARS_MAX: usize = 300;
/// The timeout of calls that do not involve the plugin's storage, or whose result is optional.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Address {
    Unix(PathBuf),
    /// `HOST:PORT`
    Tcp(String),
}

/// The reason why a call failed. The message follows the name of the plugin.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("is not installed on this node: there is no socket or spec file for it in {0}")]
    NotFound(String),
    #[error("has an unusable spec file: {0}")]
    BadSpec(String),
    /// The request was not sent.
    #[error("does not accept connections: {0}")]
    Unreachable(String),
    /// The plugin may still carry out the request.
    #[error("did not answer within {0:?}: check the plugin's log")]
    Timeout(Duration),
    /// The plugin may have carried out the request.
    #[error("sent an invalid response: {0}")]
    Invalid(String),
    #[error("returned an error: {0}")]
    Rejected(String),
    #[error("does not implement the volume plugin protocol")]
    NotImplemented,
    #[error("returned an unusable mount point: {0}")]
    BadMountPoint(String),
    #[error("cannot be used, because this node cannot write its records: {0}")]
    Disk(#[from] io::Error),
}

impl Failure {
    /// Returns `true` if the plugin may have carried out the request although the call failed.
    pub(super) fn is_uncertain(&self) -> bool {
        matches!(self, Self::Timeout(_) | Self::Invalid(_))
    }
}

/// The body of a request.
#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "PascalCase")]
enum Arguments<'a> {
    Empty {},
    Volume {
        name: &'a VolumeName,
    },
    Create {
        name: &'a VolumeName,
        opts: &'a BTreeMap<String, String>,
    },
    Mount {
        #[serde(rename = "ID")]
        id: &'a str,
        name: &'a VolumeName,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) address: Address,
    pub(super) timeout: Duration,
}

impl Client {
    /// Returns a client with a short timeout.
    pub(super) fn brief(&self) -> Self {
        Self { address: self.address.clone(), timeout: self.timeout.min(BRIEF_TIMEOUT) }
    }

    /// Performs the handshake and returns the plugin's scope, which is local unless the plugin says otherwise.
    pub(super) async fn activate(&self) -> Result<Scope, Failure> {
        let answer = self.call("Plugin.Activate", Arguments::Empty {}).await?;
        if !field(&answer, "Implements").as_array().is_some_and(|kinds| kinds.iter().any(|kind| kind == "VolumeDriver"))
        {
            return Err(Failure::NotImplemented);
        }

        let answer = match self.call("VolumeDriver.Capabilities", Arguments::Empty {}).await {
            Err(Failure::NotImplemented | Failure::Rejected(_)) => return Ok(Scope::Local),
            answer => answer?,
        };
        let scope = field(field(&answer, "Capabilities"), "Scope").as_str().unwrap_or_default();
        Ok(if scope.eq_ignore_ascii_case("global") { Scope::Global } else { Scope::Local })
    }

    /// Returns the mount point of an existing volume, which may be empty.
    pub(super) async fn get(&self, name: &VolumeName) -> Result<String, Failure> {
        let answer = self.call("VolumeDriver.Get", Arguments::Volume { name }).await?;
        match field(&answer, "Volume") {
            Value::Null => Err(Failure::Rejected("no such volume".to_owned())),
            volume => Ok(field(volume, "Mountpoint").as_str().unwrap_or_default().to_owned()),
        }
    }

    /// Returns `true` if the plugin's list of volumes includes this volume.
    pub(super) async fn lists(&self, name: &VolumeName) -> Result<bool, Failure> {
        let answer = self.call("VolumeDriver.List", Arguments::Empty {}).await?;
        let mut volumes = field(&answer, "Volumes").as_array().into_iter().flatten();
        Ok(volumes.any(|volume| field(volume, "Name") == name.as_str()))
    }

    pub(super) async fn create(&self, name: &VolumeName, options: &BTreeMap<String, String>) -> Result<(), Failure> {
        self.call("VolumeDriver.Create", Arguments::Create { name, opts: options }).await.map(drop)
    }

    pub(super) async fn remove(&self, name: &VolumeName) -> Result<(), Failure> {
        self.call("VolumeDriver.Remove", Arguments::Volume { name }).await.map(drop)
    }

    /// Mounts a volume and returns the mount point, which has not been validated.
    pub(super) async fn mount(&self, name: &VolumeName, id: &str) -> Result<String, Failure> {
        let answer = self.call("VolumeDriver.Mount", Arguments::Mount { id, name }).await?;
        Ok(field(&answer, "Mountpoint").as_str().unwrap_or_default().to_owned())
    }

    pub(super) async fn unmount(&self, name: &VolumeName, id: &str) -> Result<(), Failure> {
        self.call("VolumeDriver.Unmount", Arguments::Mount { id, name }).await.map(drop)
    }

    /// Returns the process that listens on the plugin's Unix socket.
    pub(super) async fn pid(&self) -> Option<i32> {
        let Address::Unix(path) = &self.address else { return None };
        UnixStream::connect(path).await.ok()?.peer_cred().ok()?.pid()
    }

    async fn call(&self, method: &str, arguments: Arguments<'_>) -> Result<Value, Failure> {
        let body = serde_json::to_vec(&arguments).expect("the arguments consist of strings");
        let unreachable = |error: io::Error| Failure::Unreachable(error.to_string());
        let call = async {
            match &self.address {
                Address::Unix(path) => post(UnixStream::connect(path).await.map_err(unreachable)?, method, body).await,
                Address::Tcp(host) => post(TcpStream::connect(host).await.map_err(unreachable)?, method, body).await,
            }
        };

        let (status, bytes) =
            tokio::time::timeout(self.timeout, call).await.map_err(|_| Failure::Timeout(self.timeout))??;
        parse(status, &bytes)
    }
}

async fn post(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    method: &str,
    body: Vec<u8>,
) -> Result<(StatusCode, Bytes), Failure> {
    let invalid = |error: hyper::Error| Failure::Invalid(error.to_string());
    let request = Request::post(format!("/{method}"))
        .header(header::HOST, "plugin.moby.localhost")
        .header(header::ACCEPT, MEDIA_TYPE)
        .header(header::CONTENT_TYPE, MEDIA_TYPE)
        .body(Full::new(Bytes::from(body)))
        .expect("the method and the headers are constants");
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(invalid)?;

    let exchange = async {
        let (head, body) = sender.send_request(request).await.map_err(invalid)?.into_parts();
        match Limited::new(body, RESPONSE_BYTES_MAX).collect().await {
            Ok(body) => Ok((head.status, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(Failure::Invalid("it exceeds 1 MiB".to_owned())),
            Err(error) => Err(Failure::Invalid(error.to_string())),
        }
    };
    // The exchange reports any error of the connection. Dropping both closes the socket after a timeout.
    let drive = async {
        let _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        response = exchange => response,
        never = drive => never,
    }
}

/// Parses a response. Plugins report an error in the field `Err`, in the status, or in both.
fn parse(status: StatusCode, bytes: &[u8]) -> Result<Value, Failure> {
    let answer: Value = serde_json::from_slice(bytes).unwrap_or_default();
    if let Some(message) = field(&answer, "Err").as_str().filter(|message| !message.is_empty()) {
        return Err(Failure::Rejected(excerpt(message)));
    }

    let text = || excerpt(&String::from_utf8_lossy(bytes));
    match status {
        StatusCode::NOT_FOUND => Err(Failure::NotImplemented),
        _ if !status.is_success() => Err(Failure::Rejected(format!("{status}: {}", text()))),
        _ if answer.is_object() || matches!(bytes.trim_ascii(), b"" | b"null") => Ok(answer),
        _ => Err(Failure::Invalid(format!("expected a JSON object, not {:?}", text()))),
    }
}

/// Returns a field of an object, or null. Docker ignores the case of field names, and plugins rely on that.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

/// Shortens a plugin's text to one line that is safe to print.
pub(super) fn excerpt(text: &str) -> String {
    text.trim().chars().take(MESSAGE_CHARS_MAX).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}
