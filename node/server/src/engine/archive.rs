//! Handles `/containers/{id}/archive`, `/export` and `/changes`, for standalone containers and for tasks on any node.

use std::io;

use axum::Router;
use axum::body::{Body, BodyDataStream};
use axum::extract::State;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use shoal_engine::events::Kind;
use shoal_engine::standalone;
use shoal_engine::tasks::files::{self, FileError, FileRequest, Upload};
use shoal_engine::tasks::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput};
use shoal_operations::describe::tasks;
use tokio::sync::mpsc;

use super::ContainerAccess;
use super::containers::{self, Target};
use crate::http::body::drain;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};

/// The kernel's limit on the length of a path.
const PATH_BYTES_MAX: usize = 4096;
const TAR: &str = "application/x-tar";

pub(crate) fn routes() -> Router<ContainerAccess> {
    Router::new()
        .route("/containers/{id}/archive", get(download).head(stat).put(upload))
        .route("/containers/{id}/export", get(export))
        .route("/containers/{id}/changes", get(changes))
}

/// `HEAD /containers/{id}/archive?path=PATH`
async fn stat(State(node): State<ContainerAccess>, Segment(id): Segment, params: Params) -> Result<Response, ApiError> {
    let mut transfer = Transfer::open(&node, id, FileRequest::Stat(path(&params)?)).await?;
    let stat = transfer.stat_header().await?;
    transfer.next().await?;
    Ok([stat].into_response())
}

/// `GET /containers/{id}/archive?path=PATH`
async fn download(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let mut transfer = Transfer::open(&node, id, FileRequest::Read(path(&params)?)).await?;
    let stat = transfer.stat_header().await?;
    transfer.emit(&node, "archive-path");
    Ok(([stat], transfer.respond(TAR).await?).into_response())
}

/// `PUT /containers/{id}/archive?path=DIRECTORY&noOverwriteDirNonDir&copyUIDGID`
async fn upload(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let mut archive = body.into_data_stream();
    let uploaded = async {
        let upload = Upload {
            directory: path(&params)?,
            as_user: params.flag("copyUIDGID"),
            keeps_types: params.flag("noOverwriteDirNonDir"),
        };
        let mut transfer = Transfer::open(&node, id, FileRequest::Write(upload)).await?;

        let input = transfer.session.input.clone();
        tokio::select! {
            ended = transfer.next() => ended?,
            Err(error) = send(&mut archive, input) => return Err(error),
        };
        transfer.emit(&node, "extract-to-dir");
        Ok(StatusCode::OK)
    };

    let uploaded = uploaded.await;
    drain(Body::from_stream(archive)).await;
    uploaded
}

/// `GET /containers/{id}/export`
async fn export(State(node): State<ContainerAccess>, Segment(id): Segment) -> Result<Response, ApiError> {
    let transfer = Transfer::open(&node, id, FileRequest::Export).await?;
    transfer.emit(&node, "export");
    transfer.respond("application/octet-stream").await
}

/// `GET /containers/{id}/changes`
async fn changes(State(node): State<ContainerAccess>, Segment(id): Segment) -> Result<Response, ApiError> {
    Transfer::open(&node, id, FileRequest::Changes).await?.respond("application/json").await
}

fn path(params: &Params) -> Result<String, ApiError> {
    match params.text("path").unwrap_or_default() {
        "" => Err(ApiError::BadRequest("bad parameter: path cannot be empty".to_owned())),
        path if path.len() > PATH_BYTES_MAX || path.contains('\0') => {
            Err(ApiError::BadRequest(format!("the path must have at most {PATH_BYTES_MAX} bytes and no NUL byte")))
        }
        path => Ok(path.to_owned()),
    }
}

/// Forwards a request body. If the session stops reading, its output contains the reason.
async fn send(body: &mut BodyDataStream, input: mpsc::Sender<SessionInput>) -> Result<(), ApiError> {
    let unreadable = |error| ApiError::BadRequest(format!("cannot read the request body: {error}"));
    while let Some(chunk) = body.try_next().await.map_err(unreadable)? {
        for piece in chunk.chunks(PIECE_BYTES_MAX) {
            if input.send(SessionInput::Data(chunk.slice_ref(piece))).await.is_err() {
                return Ok(());
            }
        }
    }

    let _ = input.send(SessionInput::End).await;
    Ok(())
}

/// A running request for a container's files.
struct Transfer {
    /// The container as the client named it.
    name: String,
    target: Target,
    session: Session,
}

impl Transfer {
    async fn open(node: &ContainerAccess, name: String, request: FileRequest) -> Result<Self, ApiError> {
        let target = containers::exec_target(node, &name)?;
        let session = match &target {
            Target::Standalone(container) => {
                let guard = node.standalone.files(container).await?;
                files::of_container(node.standalone.runtime.clone(), guard.spec.clone(), request, guard)
            }
            Target::Task(task) => (node.cluster.task_router)(task.node).files(task.report.id, request).await?,
        };
        Ok(Self { name, target, session })
    }

    /// Returns the next piece of output, or `None` when the request has succeeded.
    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        let error = match self.session.output.recv().await {
            Some(SessionOutput::Stdout(piece)) => return Ok(Some(piece)),
            Some(SessionOutput::Exit(0)) => return Ok(None),
            Some(SessionOutput::Stderr(error)) => {
                serde_json::from_slice(&error).map_err(|_| containers::unexpected())?
            }
            Some(SessionOutput::Exit(_)) | None => {
                FileError::Failed("lost the connection to the task's node".to_owned())
            }
        };

        Err(match error {
            // Clients match this message.
            FileError::NotFound(path) => {
                ApiError::NotFound(format!("Could not find the file {path} in container {}", self.name))
            }
            FileError::Invalid(message) => ApiError::BadRequest(message),
            FileError::ReadOnly(message) => standalone::Error::Forbidden(message).into(),
            FileError::Failed(message) => ApiError::Internal(message),
        })
    }

    async fn stat_header(&mut self) -> Result<(HeaderName, String), ApiError> {
        let stat = self.next().await?.ok_or_else(containers::unexpected)?;
        Ok((HeaderName::from_static("x-docker-container-path-stat"), BASE64_STANDARD.encode(stat)))
    }

    /// Streams the remaining output. An error after the first piece can only abort the response.
    async fn respond(mut self, content_type: &'static str) -> Result<Response, ApiError> {
        let first = self.next().await?.ok_or_else(containers::unexpected)?;
        let rest = stream::try_unfold(self, |mut transfer| async move {
            match transfer.next().await {
                Ok(piece) => Ok(piece.map(|piece| (piece, transfer))),
                Err(error) => {
                    tracing::warn!(container = ?transfer.name, %error, "cannot finish sending a container's files");
                    Err(io::Error::other(error.to_string()))
                }
            }
        });

        let body = Body::from_stream(stream::iter([Ok(first)]).chain(rest));
        Ok(([(header::CONTENT_TYPE, content_type)], body).into_response())
    }

    fn emit(&self, node: &ContainerAccess, action: &str) {
        match &self.target {
            Target::Standalone(container) => node.standalone.emit(container, action),
            Target::Task(task) => {
                let attributes = tasks::attributes(&node.cluster.views(), task);
                node.events.local(Kind::Container, action, &task.report.id.to_string(), attributes);
            }
        }
    }
}
