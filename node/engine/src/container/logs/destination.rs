//! Connects to a log server and sends messages to it.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use rustls::pki_types::ServerName;
use shoal_images::registry::TlsFiles;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, UnixStream, lookup_host};
use tokio_rustls::TlsConnector;

/// The address of a log server. Network addresses have the form `HOST:PORT`.
#[derive(Clone, Debug)]
pub(super) enum Address {
    /// A datagram or stream socket.
    Unix(PathBuf),
    Udp(String),
    Tcp(String),
    Tls(String, TlsFiles),
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

pub(super) enum Connection {
    Unix(UnixDatagram),
    Udp(UdpSocket),
    Stream(Box<dyn Stream>),
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => path.display().fmt(formatter),
            Self::Udp(server) | Self::Tcp(server) | Self::Tls(server, _) => server.fmt(formatter),
        }
    }
}

impl Address {
    pub(super) async fn connect(&self) -> io::Result<Connection> {
        match self {
            Self::Unix(path) => {
                let socket = UnixDatagram::unbound()?;
                match socket.connect(path) {
                    Ok(()) => Ok(Connection::Unix(socket)),
                    Err(_) => Ok(Connection::Stream(Box::new(UnixStream::connect(path).await?))),
                }
            }
            Self::Udp(server) => connect_udp(server).await.map(Connection::Udp),
            Self::Tcp(server) => Ok(Connection::Stream(Box::new(TcpStream::connect(server).await?))),
            Self::Tls(server, files) => connect_tls(server, files.clone()).await.map(Connection::Stream),
        }
    }
}

async fn connect_udp(server: &str) -> io::Result<UdpSocket> {
    // UDP cannot detect an address on which nothing listens. Like Docker, prefer IPv4.
    let address = lookup_host(server).await?.min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::NotFound)?;
    let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };

    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(address).await?;
    Ok(socket)
}

async fn connect_tls(server: &str, files: TlsFiles) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(server).await?;

    let address = server.to_owned();
    let config = tokio::task::spawn_blocking(move || files.client_config(&address)).await?.map_err(io::Error::other)?;
    let host = server.rsplit_once(':').map_or(server, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}

impl Connection {
    pub(super) async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        match self {
            Self::Unix(socket) => socket.send(message).await.map(drop),
            Self::Udp(socket) => socket.send(message).await.map(drop),
            Self::Stream(stream) => {
                // The first write after the server has closed the connection would succeed, but be lost.
                if stream.read(&mut [0; 256]).now_or_never().transpose()? == Some(0) {
                    return Err(io::Error::other("the server closed the connection"));
                }
                stream.write_all(message).await?;
                stream.flush().await
            }
        }
    }

    /// Ends a stream after the server has read everything. Closing it with unread input would reset it.
    pub(super) async fn close(self) -> io::Result<()> {
        if let Self::Stream(mut stream) = self {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        }
        Ok(())
    }
}
