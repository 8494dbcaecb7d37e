//! The one code path of all gRPC calls without streams.
//!
//! tonic is generic over the messages, so its client and server would be compiled again for each of about 200 methods, in
//! every program and test. The generated clients and servers call this module instead, which passes encoded messages to tonic.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;

use prost::DecodeError;
use prost::bytes::{Buf, BufMut, Bytes};
use tonic::client::{self, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body, BoxFuture, StdError, http};
use tonic::server::{self, UnaryService};
use tonic::{GrpcMethod, Request, Response, Status};

/// A request or response of a gRPC method. Unlike prost's generic methods, these are compiled only in this crate.
pub trait Payload: Sized + Send + Sync + 'static {
    /// Encodes the message.
    fn to_wire(&self) -> Vec<u8>;
    /// Decodes a message.
    fn from_wire(bytes: &[u8]) -> Result<Self, DecodeError>;
}

/// Decodes a message. Invalid bytes give the status `Internal`, as the gRPC specification requires.
pub fn decode<M: Payload>(bytes: Bytes) -> Result<M, Status> {
    match M::from_wire(&bytes) {
        Ok(message) => Ok(message),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

/// The gRPC codec of messages that are already encoded.
pub struct Encoded;

impl Codec for Encoded {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, frame: &mut EncodeBuf<'_>) -> Result<(), Status> {
        frame.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, frame: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(frame.copy_to_bytes(frame.remaining())))
    }
}

pub(crate) fn encode_request<M: Payload>(request: Request<M>) -> Request<Vec<u8>> {
    let (metadata, extensions, message) = request.into_parts();
    Request::from_parts(metadata, extensions, message.to_wire())
}

pub(crate) fn decode_response<M: Payload>(
    response: Result<Response<Bytes>, Status>,
) -> Result<Response<M>, Status> {
    let (metadata, bytes, extensions) = response?.into_parts();
    match decode(bytes) {
        Ok(message) => Ok(Response::from_parts(metadata, message, extensions)),
        Err(mut status) => {
            // Keep the metadata, as tonic does: callers also check it after a failure.
            *status.metadata_mut() = metadata;
            Err(status)
        }
    }
}

/// Makes a unary gRPC call.
pub(crate) async fn call<T>(
    grpc: &mut client::Grpc<T>,
    path: &'static str,
    method: GrpcMethod<'static>,
    mut request: Request<Vec<u8>>,
) -> Result<Response<Bytes>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
{
    let not_ready = |error: T::Error| Status::unknown(format!("Service was not ready: {}", error.into()));
    grpc.ready().await.map_err(not_ready)?;
    request.extensions_mut().insert(method);
    grpc.unary(request, PathAndQuery::from_static(path), Encoded)
        .await
}

type Reply<'a, M> = Pin<Box<dyn Future<Output = Result<Response<M>, Status>> + Send + 'a>>;

/// A method of a service, with encoded messages.
pub(crate) struct Handler(Box<dyn Fn(Request<Bytes>) -> Reply<'static, Vec<u8>> + Send>);

impl Handler {
    pub(crate) fn new<T: Send + Sync + 'static, In: Payload, Out: Payload>(
        service: Arc<T>,
        method: fn(&T, Request<In>) -> Reply<'_, Out>,
    ) -> Self {
        Self(Box::new(move |request| {
            let service = Arc::clone(&service);
            Box::pin(async move {
                let (metadata, extensions, bytes) = request.into_parts();
                let reply = method(
                    &service,
                    Request::from_parts(metadata, extensions, decode(bytes)?),
                );
                let (metadata, message, extensions) = reply.await?.into_parts();
                Ok(Response::from_parts(metadata, message.to_wire(), extensions))
            })
        }))
    }

    /// Serves a unary gRPC call.
    pub(crate) fn serve<B>(
        self,
        mut grpc: server::Grpc<Encoded>,
        request: http::Request<B>,
    ) -> BoxFuture<http::Response<tonic::body::Body>, Infallible>
    where
        B: Body + Send + 'static,
        B::Error: Into<StdError> + Send,
    {
        Box::pin(async move { Ok(grpc.unary(self, request).await) })
    }
}

impl UnaryService<Bytes> for Handler {
    type Response = Vec<u8>;
    type Future = Reply<'static, Vec<u8>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        self.0(request)
    }
}
