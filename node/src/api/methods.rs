//! Axum's `get`, `post` and the like, with the handler in a box: what is around one is compiled for each type.
//!
//! Input: a handler. Output: what routes one method to it.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::NodeHandle;

type Boxed = Arc<dyn Fn(Request, NodeHandle) -> BoxFuture<'static, Response> + Send + Sync>;

pub(super) fn get<T>(handler: impl Handler<T, NodeHandle>) -> MethodRouter<NodeHandle> {
    on(MethodFilter::GET, boxed(handler))
}

pub(super) fn post<T>(handler: impl Handler<T, NodeHandle>) -> MethodRouter<NodeHandle> {
    on(MethodFilter::POST, boxed(handler))
}

pub(super) fn put<T>(handler: impl Handler<T, NodeHandle>) -> MethodRouter<NodeHandle> {
    on(MethodFilter::PUT, boxed(handler))
}

pub(super) fn delete<T>(handler: impl Handler<T, NodeHandle>) -> MethodRouter<NodeHandle> {
    on(MethodFilter::DELETE, boxed(handler))
}

fn boxed<T>(handler: impl Handler<T, NodeHandle>) -> Boxed {
    Arc::new(move |request, node| handler.clone().call(request, node).boxed())
}

fn on(method: MethodFilter, handler: Boxed) -> MethodRouter<NodeHandle> {
    axum::routing::on(method, move |State(node), request: Request| handler(request, node))
}
