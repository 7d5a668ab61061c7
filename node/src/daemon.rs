//! `shoal up`: puts one node together, runs it, and takes it apart again.
//!
//! Order matters twice: nothing listens before this node may act under its identity, and at the end the others are
//! told before the tasks are stopped.

mod address;
mod args;
mod bootstrap;
mod components;
mod dns_cache;
mod duplicate;
mod engine;
mod members;
mod node;
mod node_info;
mod restart;
mod seeds;
mod stop;
mod token;
mod unlock;

use std::sync::Arc;

use anyhow::Context;

pub use self::args::UpArgs;
use self::bootstrap::Entered;
pub use self::bootstrap::check_port;
use self::dns_cache::LastNames;
use self::duplicate::RunsElsewhere;
use self::node::{End, Node};
pub use self::token::to_join as token_to_join;
use self::unlock::Waited;
use crate::api::{self, ApiSocket, Server};
use crate::identity::{Identity, IdentityError};
use crate::network::ports::Ports;
use crate::store::DataDirectory;
use crate::sys::host;
use crate::{executor, telemetry};

/// Readies this process to be a node, before it has a second thread. It starts anew if it shows a token.
pub fn prepare(args: &UpArgs) -> anyhow::Result<()> {
    token::hide(args)?;
    host::keep_out_of_core_files()?;
    // Within the hard limit this is never refused.
    let _ = host::allow_open_files();
    Ok(())
}

/// Runs a node until it is told to stop, or until it cannot go on.
pub fn run(args: UpArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let done = runtime.block_on(run_here(args));
    // Nothing that still waits for a peer or a file may hold up the exit.
    runtime.shutdown_background();
    done
}

async fn run_here(mut args: UpArgs) -> anyhow::Result<()> {
    telemetry::start(args.log_format, &args.log)?;
    if let Some(kept) = restart::keep(&args.socket, &args.data_dir) {
        return kept;
    }
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "`shoal up` must run as root, because it makes network interfaces and containers: try `sudo shoal up`"
    );
    if let Some(elsewhere) = RunsElsewhere::noted(&args.data_dir) {
        return elsewhere.stand_aside(&args).await;
    }
    match run_node(&mut args).await {
        Err(error) => error.downcast::<RunsElsewhere>()?.stand_aside(&args).await,
        Ok(()) => Ok(()),
    }
}

async fn run_node(args: &mut UpArgs) -> anyhow::Result<()> {
    let last = LastNames::take(&args.data_dir, &args.dns_listen);
    let (sockets, ports) = last.sockets();
    let ports = Arc::new(Ports::new(ports));
    let directory = DataDirectory::open(&args.data_dir)?;
    let dns = components::new_dns(args);
    last.answer(&dns, sockets).await;
    let socket = match ApiSocket::inherited(&args.socket) {
        Some(socket) => {
            // They lead into the shoal that it has just left.
            (args.seed, args.token_file) = (Vec::new(), None);
            socket
        }
        None => api::bind(&args.socket).await?,
    };
    let server = Server::start(socket.clone());
    let ran = async {
        let stores =
            (components::open_images(directory.path()).await?, components::open_runtime(args, directory.path()).await?);
        let (identity, entered) = match bootstrap::by_flags(args).await {
            Ok(Some(found)) => found,
            Ok(None) => match engine::wait(args, &stores, &server).await? {
                Some((identity, asked)) => (identity, Entered::Asked(asked.into())),
                None => return Ok(false),
            },
            Err(error) if matches!(error.downcast_ref(), Some(IdentityError::Locked)) => {
                match unlock::wait(args, &stores, &server).await? {
                    Waited::Unlocked(identity, asked) => (*identity, Entered::Unlocked(asked)),
                    waited => return Ok(matches!(waited, Waited::Left)),
                }
            }
            Err(error) => return Err(error),
        };
        engine::recall(args);
        let (identity, is_new) = (Arc::new(identity), matches!(entered, Entered::Founded(_)));
        let node = Node::start(args, &directory, Arc::clone(&identity), stores, (dns, ports, last)).await;
        let node = finish_entering(node, &identity, entered, &server).await?;
        node_info::announce(args, &identity, &node.handle, is_new);
        run_member(args, &directory, &node, &server).await
    };
    let has_left = ran.await;
    server.finish().await;
    if has_left? && args.engine { Err(engine::start_anew(&socket)) } else { Ok(()) }
}

/// Does the rest of what was asked, lets the API answer for the node, and tells whoever waits.
async fn finish_entering(
    node: anyhow::Result<Node>,
    identity: &Identity,
    mut entered: Entered,
    server: &Server,
) -> anyhow::Result<Node> {
    if let Ok(Node { handle, .. }) = &node {
        bootstrap::await_keys(handle, identity).await;
        if let Entered::Founded(wishes) = &mut entered {
            for wish in wishes.drain(..) {
                handle.trust(wish).await?;
            }
        }
        server.answer_for(handle.clone());
    }
    match entered {
        Entered::Asked(asked) => engine::answer(*asked, node.as_ref().map(|node| &node.handle)).await,
        // Whoever asked may have gone.
        Entered::Unlocked(Some(asked)) => {
            drop(asked.answer.send(node.as_ref().map(drop).map_err(|error| format!("{error:#}"))))
        }
        Entered::Quietly | Entered::Founded(_) | Entered::Unlocked(None) => {}
    }
    node
}

/// Runs a member to its end. Returns `true` if it has left for good.
async fn run_member(args: &UpArgs, directory: &DataDirectory, node: &Node, server: &Server) -> anyhow::Result<bool> {
    let (ended, asker) = match node.wait().await {
        Ok(End::Leaves(asker)) => {
            stop::stop(&node.handle, &node.executor, true).await;
            node.executor.overlay.remove_rules().await;
            let forgotten = Identity::forget(&args.data_dir);
            (forgotten.with_context(|| format!("cannot forget the shoal in {}", args.data_dir.display())), Some(asker))
        }
        Ok(End::Told) => (Ok(()), None),
        Ok(End::Restarts) => {
            let dns = &node.executor.dns;
            let socket_holder = restart::hand_over(dns, &node.handle.ports).await;
            LastNames::write(directory.path(), &node.handle, dns, socket_holder);
            // Nothing says goodbye: neither to peers, nor to containers.
            std::process::exit(0)
        }
        Ok(End::Elsewhere(address)) => {
            // The others are to hear of one node only.
            node.transport.end();
            executor::stop_all(&node.executor).await;
            let members = node.handle.views.borrow().members.iter().map(|member| member.meta.gossip).collect();
            (Err(RunsElsewhere::note(directory.path(), address, members).into()), None)
        }
        Err(error) => (Err(error.context("the node ends, its tasks run on")), None),
    };
    server.stop();
    let has_left = asker.is_some();
    match asker {
        // Whoever asked may have gone.
        Some(asker) => drop(asker.send(())),
        None if ended.is_ok() => stop::stop(&node.handle, &node.executor, false).await,
        None => {}
    }
    ended.map(|()| has_left)
}
