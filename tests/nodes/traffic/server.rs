//! The server that runs in the tasks. Like a web server, it finishes its requests on SIGTERM and then exits.

use std::env;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::traffic::cases::Listen;
use crate::traffic::protocol::{Answer, FIXED_PORT, Identity, Report, line, now, send};

/// How long a waiting request remains in flight after SIGTERM.
const LAST_REQUEST: Duration = Duration::from_millis(700);
/// How long the server waits for a client to close an idle connection.
const LINGER: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct Server {
    identity: Identity,
    stopping: CancellationToken,
    connections: TaskTracker,
}

pub(crate) async fn run(control: &str) -> Result<()> {
    let variable = |name: &str| env::var(name).with_context(|| format!("{name} is not set"));
    ensure!(variable("BROKEN").is_err(), "this version fails on purpose");
    let listen = variable("LISTEN")?;
    let listen = *Listen::ALL.iter().find(|value| value.name() == listen).context("LISTEN is invalid")?;
    let identity = Identity {
        task: variable("TASK")?,
        service: variable("SERVICE")?,
        slot: variable("SLOT")?.parse()?,
        node: variable("NODE")?.trim_start_matches("node").parse::<usize>()? - 1,
        version: variable("VERSION")?.parse()?,
        target_port: variable("PORT")?.parse()?,
    };

    let mut terminate = signal(SignalKind::terminate())?;
    let control = UnixStream::connect(control)?;
    send(&control, &Report::Server(identity.clone()))?;

    // The health check connects to the socket that is opened last.
    let server = Server { identity, stopping: CancellationToken::new(), connections: TaskTracker::new() };
    for port in [server.identity.target_port, FIXED_PORT] {
        let datagrams = UdpSocket::from_std(bind(listen, Type::DGRAM, port)?.into())?;
        tokio::spawn(server.clone().echo(datagrams));

        let listener = bind(listen, Type::STREAM, port)?;
        listener.listen(1024)?;
        server.connections.spawn(server.clone().accept(TcpListener::from_std(listener.into())?));
    }

    terminate.recv().await;
    send(&control, &Report::Stopping(now()))?;
    server.stopping.cancel();
    server.connections.close();
    server.connections.wait().await;
    Ok(())
}

fn bind(listen: Listen, kind: Type, port: u16) -> Result<Socket> {
    let address: SocketAddr = match listen {
        Listen::V4 => (Ipv4Addr::UNSPECIFIED, port).into(),
        Listen::V6 | Listen::Both => (Ipv6Addr::UNSPECIFIED, port).into(),
    };

    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(listen == Listen::V6)?;
    }
    if kind == Type::DGRAM {
        // All flows share this socket, and a busy machine may not run the server for a while.
        nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::RcvBufForce, &(16 << 20))?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

impl Server {
    fn answer(&self, port: u16, client: SocketAddr) -> Result<String> {
        let answer = Answer {
            task: self.identity.task.clone(),
            version: self.identity.version,
            port,
            client: SocketAddr::new(client.ip().to_canonical(), client.port()),
            is_stopping: self.stopping.is_cancelled(),
        };
        Ok(serde_json::to_string(&answer)? + "\n")
    }

    /// Returns each datagram with the answer written over its beginning, so the response is as large as the request.
    async fn echo(self, socket: UdpSocket) -> Result<()> {
        let port = socket.local_addr()?.port();
        let mut buffer = vec![0; 65_536];
        loop {
            let (length, client) = socket.recv_from(&mut buffer).await?;
            let answer = self.answer(port, client)?;
            buffer[..answer.len()].copy_from_slice(answer.as_bytes());

            // If this fails, the client reports the datagram as lost.
            let _ = socket.send_to(&buffer[..length], client).await;
        }
    }

    async fn accept(self, listener: TcpListener) -> Result<()> {
        while let Some(accepted) = self.stopping.run_until_cancelled(listener.accept()).await {
            self.connections.spawn(self.clone().serve(accepted?.0));
        }

        // Closing the listener would reset the connections that the kernel has already accepted.
        let listener = listener.into_std()?;
        while let Ok((stream, _)) = listener.accept() {
            stream.set_nonblocking(true)?;
            self.connections.spawn(self.clone().serve(TcpStream::from_std(stream)?));
        }
        Ok(())
    }

    async fn serve(self, mut stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let port = stream.local_addr()?.port();
        let client = stream.peer_addr()?;
        let (reader, mut writer) = stream.split();
        let mut lines = BufReader::new(reader).lines();
        let after_stop = async |delay| {
            self.stopping.cancelled().await;
            sleep(delay).await;
        };

        let mut next = tokio::select! {
            first = lines.next_line() => first?,
            () = after_stop(LINGER) => None,
        };
        while let Some(request) = next {
            writer.write_all(self.answer(port, client)?.as_bytes()).await?;
            if request == line::WAIT {
                tokio::select! {
                    _ = lines.next_line() => {}
                    () = after_stop(LAST_REQUEST) => {}
                }
            } else {
                sleep(Duration::from_millis(request.parse()?)).await;
            }

            let close = format!("{}\n", line::CLOSE);
            if self.stopping.is_cancelled() {
                return Ok(writer.write_all(close.as_bytes()).await?);
            }
            writer.write_all(format!("{}\n", line::DONE).as_bytes()).await?;

            let Some(read) = self.stopping.run_until_cancelled(lines.next_line()).await else {
                // A request may be on its way. Read it, because closing a socket with unread data sends a reset.
                writer.write_all(close.as_bytes()).await?;
                writer.shutdown().await?;
                let _ = timeout(LINGER, async { while let Ok(Some(_)) = lines.next_line().await {} }).await;
                return Ok(());
            };
            next = read?;
        }
        Ok(())
    }
}
