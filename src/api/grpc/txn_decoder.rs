//! Counts the conditions and operations of a transaction before it is decoded.
//!
//! An operation takes two bytes on the wire, and more than a hundred when it is decoded. tonic's generated server
//! cannot pass a limit to its decoder, so [`KvRouter`] serves this one method itself.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{self, Poll};

use bytes::Buf as _;
use http_body::Body as HttpBody;
use model::CommandError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use proto::codec::SizedCodec;
use proto::etcdserverpb::kv_server::{Kv as _, KvServer, SERVICE_NAME};
use proto::etcdserverpb::{TxnRequest, TxnResponse};
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, CompressionEncoding, DecodeBuf, Decoder};
use tonic::codegen::{BoxFuture, StdError};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};
use tower::Service;

use super::kv::KvService;
use super::status;
use crate::api::context::Context;

const TXN_PATH: &str = "/etcdserverpb.KV/Txn";
/// The fields `compare`, `success` and `failure` of a `TxnRequest`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
/// The field `request_txn` of a `RequestOp`.
const REQUEST_TXN: u32 = 4;
/// The most messages within each other, as in prost.
const DEPTH_MAX: usize = 100;

type PlainCodec = SizedCodec<TxnResponse, TxnRequest>;

/// The KV service, with a [`TxnDecoder`] for transactions.
#[derive(Clone)]
pub(super) struct KvRouter {
    pub(super) generated: KvServer<KvService>,
    pub(super) context: Arc<Context>,
}

impl NamedService for KvRouter {
    const NAME: &'static str = SERVICE_NAME;
}

impl<B: HttpBody<Error: Into<StdError> + Send> + Send + 'static> Service<http::Request<B>> for KvRouter {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        if request.uri().path() != TXN_PATH {
            return self.generated.call(request);
        }
        let limits = self.context.limits;
        let mut server = with_options!(Grpc::new(TxnCodec(limits.max_elements())), limits);
        let method = TxnMethod(Arc::clone(&self.context));
        Box::pin(async move { Ok(server.unary(method, request).await) })
    }
}

struct TxnMethod(Arc<Context>);

impl UnaryService<TxnRequest> for TxnMethod {
    type Response = TxnResponse;
    type Future = BoxFuture<Response<TxnResponse>, Status>;

    fn call(&mut self, request: Request<TxnRequest>) -> Self::Future {
        let service = KvService { context: Arc::clone(&self.0) };
        Box::pin(async move { service.txn(request).await })
    }
}

/// The codec for transactions with up to so many conditions and operations.
struct TxnCodec(usize);

impl Codec for TxnCodec {
    type Encode = TxnResponse;
    type Decode = TxnRequest;
    type Encoder = <PlainCodec as Codec>::Encoder;
    type Decoder = TxnDecoder;

    fn encoder(&mut self) -> Self::Encoder {
        PlainCodec::default().encoder()
    }

    fn decoder(&mut self) -> TxnDecoder {
        TxnDecoder { plain: PlainCodec::default().decoder(), max_elements: self.0 }
    }
}

struct TxnDecoder {
    plain: <PlainCodec as Codec>::Decoder,
    max_elements: usize,
}

impl Decoder for TxnDecoder {
    type Item = TxnRequest;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<TxnRequest>, Status> {
        // A shorter message cannot have too many. tonic's buffer is a single chunk.
        if message.remaining() / 2 > self.max_elements {
            count(message.chunk(), 0, &mut { self.max_elements })?;
        }
        self.plain.decode(message)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.plain.buffer_settings()
    }
}

/// Subtracts the conditions and operations of a message from `left`. It is a transaction at an even depth, and an operation
/// at an odd one.
///
/// A malformed message is an error here: prost reads beyond the end of an inner message before it notices that.
fn count(mut message: &[u8], depth: usize, left: &mut usize) -> Result<(), Status> {
    let malformed = |reason| Status::internal(format!("failed to decode Protobuf message: {reason}"));
    let invalid = |error: prost::DecodeError| Status::internal(error.to_string());
    if depth > DEPTH_MAX {
        return Err(malformed("recursion limit reached"));
    }
    let is_txn = depth.is_multiple_of(2);
    while !message.is_empty() {
        let (field, wire_type) = decode_key(&mut message).map_err(invalid)?;
        if is_txn && matches!(field, COMPARE | SUCCESS | FAILURE) {
            *left = left.checked_sub(1).ok_or_else(|| status::rejected(CommandError::TooManyOperations))?;
        }
        match (is_txn, field, wire_type) {
            (true, SUCCESS | FAILURE, WireType::LengthDelimited)
            | (false, REQUEST_TXN, WireType::LengthDelimited) => {
                let length =
                    usize::try_from(decode_varint(&mut message).map_err(invalid)?).unwrap_or(usize::MAX);
                let inner = message.split_off(..length).ok_or_else(|| malformed("buffer underflow"))?;
                count(inner, depth + 1, left)?;
            }
            _ => skip_field(wire_type, field, &mut message, DecodeContext::default()).map_err(invalid)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::etcdserverpb::{Compare, PutRequest, RequestOp, request_op};
    use tonic::Code;

    use super::*;

    fn code(message: &[u8], mut limit: usize) -> Option<Code> {
        count(message, 0, &mut limit).err().map(|error| error.code())
    }

    fn within(inner: TxnRequest) -> TxnRequest {
        let failure = vec![RequestOp { request: Some(request_op::Request::RequestTxn(inner)) }];
        TxnRequest { failure, ..TxnRequest::default() }
    }

    #[test]
    fn counts_the_conditions_and_operations_of_all_levels() {
        let put = PutRequest { key: "k".into(), value: "\x12\0".into(), ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }; 3];
        let inner = TxnRequest { compare: vec![Compare::default(); 2], success, failure: Vec::new() };
        let message = within(within(inner)).encode_to_vec();
        assert_eq!((code(&message, 7), code(&message, 6)), (None, Some(Code::InvalidArgument)));
    }

    #[test]
    fn rejects_what_it_cannot_count() {
        // The transaction in the operation is longer than the operation.
        assert_eq!(code(b"\x12\x02\x22\x04\x7a\x02\x12\0", 100), Some(Code::Internal));
        let deep = (0..51).fold(TxnRequest::default(), |inner, _| within(inner));
        assert_eq!(code(&deep.encode_to_vec(), 100), Some(Code::Internal));
    }
}
