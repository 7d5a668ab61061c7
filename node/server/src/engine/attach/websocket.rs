//! Handles `/containers/{id}/attach/ws`, which carries a container's streams in WebSocket messages.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::{SinkExt, StreamExt};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use shoal_engine::tasks::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use super::{Wanted, open};
use crate::engine::ContainerAccess;
use crate::engine::exec::take_upgrade;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::http::trace;

/// RFC 6455 appends this constant to the client's key.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// `GET /containers/{id}/attach/ws?logs&stream&stdin&stdout&stderr`
pub(crate) async fn attach(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = take_upgrade(&mut request);
    let Some((upgrade, key)) = upgrade.zip(request.headers().get(header::SEC_WEBSOCKET_KEY).cloned()) else {
        return Err(ApiError::BadRequest("this endpoint requires a WebSocket client".to_owned()));
    };

    // Clients before API 1.42 select no streams and get all of them.
    let mut wanted = Wanted::read(&params);
    if ["stdin", "stdout", "stderr"].iter().all(|name| params.text(name).is_none()) {
        wanted = Wanted { stdin: true, stdout: true, stderr: true, ..wanted };
    }
    let (session, _) = open(&node, &id, &mut wanted).await?;
    trace::spawn(relay(upgrade, session));

    let accept = BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX].concat()));
    let switch = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "websocket")];
    Ok((StatusCode::SWITCHING_PROTOCOLS, switch, [(header::SEC_WEBSOCKET_ACCEPT, accept)]).into_response())
}

async fn relay(upgrade: OnUpgrade, session: Session) {
    let Ok(upgraded) = upgrade.await else { return };
    let limit = Some(MESSAGE_BYTES_MAX);
    let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
    let socket = WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;
    let (mut to_client, mut from_client) = socket.split();
    let Session { input, mut output, .. } = session;

    let receive = async {
        while let Some(Ok(message)) = from_client.next().await {
            if message.is_binary() || message.is_text() {
                let data = message.into_data();
                for piece in data.chunks(PIECE_BYTES_MAX) {
                    // Input that the process does not expect is discarded.
                    let _ = input.send(SessionInput::Data(data.slice_ref(piece))).await;
                }
            }
        }
    };
    let send = async {
        while let Some(SessionOutput::Stdout(piece) | SessionOutput::Stderr(piece)) = output.recv().await {
            to_client.send(Message::Binary(piece)).await?;
        }
        to_client.close().await
    };

    tokio::select! {
        () = receive => {}
        _ = send => {}
    }
}
