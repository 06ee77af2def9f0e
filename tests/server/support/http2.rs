//! HTTP/2 frame by frame, for clients that do what no library does.

use std::io::{Read, Write};
use std::net::TcpStream;

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;

use super::{Server, TIMEOUT};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
pub(crate) const PING: [u8; 17] = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
/// Adds 1 GiB to the flow control window of the connection. Each stream keeps its 64 KiB.
pub(crate) const WINDOW_UPDATE: [u8; 13] = [0, 0, 4, 8, 0, 0, 0, 0, 0, 0x40, 0, 0, 0];
/// Settings that give each stream a flow control window of zero.
pub(crate) const NO_WINDOW: [u8; 15] = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0];
/// Types of frames.
pub(crate) const DATA_FRAME: u8 = 0;
pub(crate) const HEADERS_FRAME: u8 = 1;
pub(crate) const PING_FRAME: u8 = 6;
pub(crate) const WINDOW_UPDATE_FRAME: u8 = 8;

/// Opens an HTTP/2 connection on which the test writes every frame itself.
pub(crate) fn http2_connection(server: &Server) -> TcpStream {
    let mut stream = TcpStream::connect(server.address()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(PREFACE).unwrap();
    stream.write_all(&SETTINGS).unwrap();
    stream
}

fn frame(kind: u8, flags: u8, stream: u32, content: &[u8]) -> Vec<u8> {
    let length = u32::try_from(content.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), content].concat()
}

/// A HEADERS frame that begins a gRPC call: `:method: POST` and `:scheme: http` by their index in HPACK's static table, the
/// others as literals.
pub(crate) fn call_headers(stream: u32, path: &str) -> Vec<u8> {
    call_headers_with(stream, path, &[])
}

fn call_headers_with(stream: u32, path: &str, metadata: &[(&str, &str)]) -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    let fields = [
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    for (name, value) in fields.iter().chain(metadata) {
        block.push(0);
        for text in [name, value] {
            block.push(u8::try_from(text.len()).unwrap());
            block.extend_from_slice(text.as_bytes());
        }
    }
    frame(HEADERS_FRAME, 4, stream, &block)
}

/// A call with this request, which has less than 16 KiB.
pub(crate) fn call(stream: u32, path: &str, request: &impl Message) -> Vec<u8> {
    [call_headers(stream, path), message(stream, request)].concat()
}

/// The same of a client that compresses, if that makes a message smaller.
pub(crate) fn gzip_call(stream: u32, path: &str, request: &impl Message) -> Vec<u8> {
    let metadata = [("grpc-encoding", "gzip"), ("grpc-accept-encoding", "gzip")];
    [call_headers_with(stream, path, &metadata), message(stream, request)].concat()
}

fn message(stream: u32, request: &impl Message) -> Vec<u8> {
    let request = request.encode_to_vec();
    let prefix = [&[0], &u32::try_from(request.len()).unwrap().to_be_bytes()[..]].concat();
    frame(DATA_FRAME, 1, stream, &[prefix, request].concat())
}

/// A compressed message with its prefix.
pub(crate) fn compressed(request: &impl Message) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&request.encode_to_vec()).unwrap();
    let content = encoder.finish().unwrap();
    [&[1], &u32::try_from(content.len()).unwrap().to_be_bytes()[..], &content].concat()
}

/// A call with a [`compressed`] message, whose client does not end its stream.
pub(crate) fn open_gzip_call(stream: u32, path: &str, message: &[u8]) -> Vec<u8> {
    let headers = call_headers_with(stream, path, &[("grpc-encoding", "gzip")]);
    [headers, frame(DATA_FRAME, 0, stream, message)].concat()
}

/// The frame with which a client ends its stream.
pub(crate) fn end_stream(stream: u32) -> Vec<u8> {
    frame(DATA_FRAME, 1, stream, &[])
}

/// A call that announces a request of this length, and sends its first byte.
pub(crate) fn announced_call(stream: u32, path: &str, length: u32) -> Vec<u8> {
    let begin = [&[0], &length.to_be_bytes()[..], &[10]].concat();
    [call_headers(stream, path), frame(DATA_FRAME, 0, stream, &begin)].concat()
}

/// Reads frames up to the first one of a type.
pub(crate) fn read_until(connection: &mut TcpStream, kind: u8) {
    loop {
        let mut header = [0; 9];
        connection.read_exact(&mut header).expect("a frame");
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        connection.read_exact(&mut vec![0; length as usize]).expect("a whole frame");
        if header[3] == kind {
            return;
        }
    }
}
