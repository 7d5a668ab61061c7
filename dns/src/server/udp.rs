//! Serves DNS over UDP. Each batch of queries is read with one system call and answered with another.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::Arc;

use hickory_server::net::xfer::Protocol;
use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::{Outcome, QUESTION_BYTES_MAX, Shared};

/// The maximum number of queries per batch.
const BATCH: usize = 16;

/// Serves queries until the server finishes. Dropping the future also aborts its forwarded queries, so that the port
/// is released immediately.
pub(crate) async fn serve(socket: UdpSocket, shared: Arc<Shared>) {
    let socket = Arc::new(socket);
    let mut questions = vec![[0; QUESTION_BYTES_MAX]; BATCH];
    let mut answers = vec![Vec::new(); BATCH];
    let mut clients = Vec::new();
    let mut forwards = JoinSet::new();
    let mut finishing = pin!(shared.finishing.cancelled());

    loop {
        while forwards.try_join_next().is_some() {}

        let received = tokio::select! {
            received = socket.async_io(Interest::READABLE, || receive(&socket, &mut questions)) => received,
            () = &mut finishing => break,
        };
        let Ok(received) = received.inspect_err(|error| tracing::debug!(%error, "cannot receive a DNS query")) else {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            continue;
        };

        clients.clear();
        for ((length, from), question) in received.into_iter().zip(&questions) {
            let answer = &mut answers[clients.len()];
            answer.clear();
            match shared.handle(&question[..length], from, Protocol::Udp, answer) {
                Outcome::Ignore => {}
                Outcome::Answered => clients.push(Some(SockaddrStorage::from(from))),
                Outcome::Forward(forward) => {
                    let shared = shared.clone();
                    let socket = socket.clone();
                    forwards.spawn(async move { socket.send_to(&shared.forward(*forward).await, from).await });
                }
            }
        }
        send(&socket, &answers, &clients);
    }

    while forwards.join_next().await.is_some() {}
}

/// Reads a batch of queries and returns the length and sender of each.
fn receive(socket: &UdpSocket, questions: &mut [[u8; QUESTION_BYTES_MAX]]) -> io::Result<Vec<(usize, SocketAddr)>> {
    let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(BATCH, None);
    let mut buffers: Vec<_> = questions.iter_mut().map(|question| [IoSliceMut::new(question)]).collect();
    let received = recvmmsg(socket.as_raw_fd(), &mut headers, &mut buffers, MsgFlags::empty(), None)?;

    let sender = |from: SockaddrStorage| {
        from.as_sockaddr_in().map(|v4| SocketAddr::from(*v4)).or_else(|| from.as_sockaddr_in6().map(|v6| (*v6).into()))
    };
    Ok(received.map_while(|message| Some((message.bytes, sender(message.address?)?))).collect())
}

fn send(socket: &UdpSocket, answers: &[Vec<u8>], clients: &[Option<SockaddrStorage>]) {
    let answers: Vec<_> = answers[..clients.len()].iter().map(|answer| [IoSlice::new(answer)]).collect();
    let mut headers = MultiHeaders::preallocate(answers.len(), None);

    let mut done = 0;
    while done < answers.len() {
        let sent =
            sendmmsg(socket.as_raw_fd(), &mut headers, &answers[done..], &clients[done..], [], MsgFlags::empty());
        // Drop a response that cannot be sent, so that it does not block the others.
        done += sent.map_or(1, |sent| sent.count().max(1));
    }
}
