//! Questions over UDP: all that wait are read with one system call, and answered with another.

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

/// Questions that are read at once.
const BATCH: usize = 16;

/// Answers datagrams until the server finishes, or until dropped, which also ends what it forwards, so that the port
/// is free at once.
pub(crate) async fn serve(socket: UdpSocket, shared: Arc<Shared>) {
    let socket = Arc::new(socket);
    let (mut questions, mut answers) = (vec![[0; QUESTION_BYTES_MAX]; BATCH], vec![Vec::new(); BATCH]);
    let (mut forwards, mut clients) = (JoinSet::new(), Vec::new());
    let mut finishing = pin!(shared.finishing.cancelled());
    loop {
        while forwards.try_join_next().is_some() {}
        let received = tokio::select! {
            received = socket.async_io(Interest::READABLE, || receive(&socket, &mut questions)) => received,
            () = &mut finishing => break,
        };
        let Ok(received) = received.inspect_err(|error| tracing::debug!(%error, "receiving a question failed")) else {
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
                    let (shared, socket) = (shared.clone(), socket.clone());
                    forwards.spawn(async move { socket.send_to(&shared.forward(*forward).await, from).await });
                }
            }
        }
        send(&socket, &answers, &clients);
    }
    while forwards.join_next().await.is_some() {}
}

/// Returns the length and the sender of each question that it has read.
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
    let (mut headers, mut done) = (MultiHeaders::preallocate(answers.len(), None), 0);
    while done < answers.len() {
        let sent =
            sendmmsg(socket.as_raw_fd(), &mut headers, &answers[done..], &clients[done..], [], MsgFlags::empty());
        // One that cannot be sent is lost, and holds up no other.
        done += sent.map_or(1, |sent| sent.count().max(1));
    }
}
