//! Properties of the decoders that must hold for any bytes that a peer sends.
//!
//! The fuzz targets in `fuzz/` call them. The module is absent from release builds.

use bytes::{Bytes, BytesMut};
use hyper::Method;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use raftkv_cluster::{MemberId, Process};

use crate::protocol::codec::{FrameDecoder, FrameEncoder};
use crate::protocol::frame::{FrameError, PeerFrame};
use crate::protocol::handshake::{CALL, LocalIdentity, Requester};
use crate::protocol::rejection::{PeerRejection, REJECTION};

fn process() -> Process {
    Process { directory_id: 0xabc, boot: 7, ..Process::default() }
}

/// Decodes any bytes as a stream in chunks, and as the content of valid frames.
pub fn frame(bytes: &[u8]) {
    let (chunk_lengths, bytes) = bytes.split_at(bytes.len().min(4));
    decode_stream(bytes, chunk_lengths);
    check_short_frames(bytes, chunk_lengths);
}

/// Decodes arbitrary bytes as the content of valid frames. Checks that encoding the resulting
/// messages and decoding them again gives the same messages.
fn check_short_frames(bytes: &[u8], chunk_lengths: &[u8]) {
    let (frames, _) = decode_stream(&short_frames_with(bytes), chunk_lengths);
    let (mut encoder, mut again) = (FrameEncoder::default(), BytesMut::new());
    for frame in &frames {
        encoder.encode(&mut again, frame.clone());
    }
    let decoded = decode_stream(&again, chunk_lengths);
    assert_eq!(format!("{decoded:?}"), format!("{:?}", (frames, None::<FrameError>)), "the encoding is lossless");
}

/// Wraps arbitrary bytes in frames with valid lengths and checksums. In `bytes`, each frame's
/// content is preceded by one byte that gives its size.
fn short_frames_with(mut bytes: &[u8]) -> Vec<u8> {
    let (mut stream, mut checksum) = (Vec::new(), 0);
    while let Some((size, rest)) = bytes.split_first() {
        let content;
        (content, bytes) = rest.split_at(rest.len().min(usize::from(*size)));
        checksum = crc32c::crc32c_append(checksum, content);
        let length = content.len() + 4;
        stream.extend([length as u8 | 0x80, (length >> 7) as u8]);
        stream.extend(checksum.to_be_bytes());
        stream.extend(content);
    }
    stream
}

/// Decodes a stream in chunks, cycling through `chunk_lengths`.
fn decode_stream(mut bytes: &[u8], chunk_lengths: &[u8]) -> (Vec<PeerFrame>, Option<FrameError>) {
    let (mut decoder, mut frames) = (FrameDecoder::default(), Vec::new());
    let chunk_lengths = if chunk_lengths.is_empty() { &[0] } else { chunk_lengths };
    for length in chunk_lengths.iter().cycle() {
        let (chunk, rest) = bytes.split_at(bytes.len().min(1 + usize::from(*length)));
        decoder.push(Bytes::copy_from_slice(chunk));
        loop {
            match decoder.next() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
        bytes = rest;
        if bytes.is_empty() {
            break;
        }
    }
    (frames, None)
}

/// Decodes any bytes as the headers of requests and responses.
///
/// Each line is `name: value`.
pub fn handshake(bytes: &[u8]) {
    let lines = bytes.split(|byte| *byte == b'\n');
    let identity = LocalIdentity::new(MemberId(1), 0xc1, &process(), &[]);
    let mut headers = HeaderMap::new();
    for line in lines.take(100) {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let (name, value) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default().trim_ascii());
        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) {
            headers.insert(name, value);
        }
    }
    if let Ok(requester) = identity.check_request(&headers) {
        let Requester { id, cluster_id, sender, urls } = &requester;
        if let Ok(process) = sender.process() {
            let again = LocalIdentity::new(*id, 0xc1, &process, urls);
            cluster_id.iter().for_each(|cluster_id| again.set_cluster_id(*cluster_id));
            let again = again.request(Method::POST, CALL, MemberId(1), Bytes::new());
            let again = identity.check_request(again.headers()).expect("the headers of a member are valid");
            assert_eq!((again.id, again.cluster_id, &again.urls), (*id, *cluster_id, urls));
            assert_eq!(again.sender.process(), Ok(process));
        }
    }
    if let Ok(responder) = identity.check_response(&headers, MemberId(2))
        && let Ok(process) = responder.sender.process()
    {
        let mut response = HeaderMap::new();
        let peer = LocalIdentity::new(MemberId(2), 0xc1, &process, &[]);
        responder.cluster_id.iter().for_each(|cluster_id| peer.set_cluster_id(*cluster_id));
        peer.insert_response_headers(&mut response, responder.leader);
        let again = identity.check_response(&response, MemberId(2)).expect("the headers of a member are valid");
        assert_eq!(
            (again.cluster_id, again.leader, again.sender.process()),
            (responder.cluster_id, responder.leader, Ok(process))
        );
    }
    if let Some(rejection) = PeerRejection::from_headers(&headers) {
        assert_eq!(rejection.code().as_bytes(), headers[REJECTION].as_bytes());
    }
}

/// Returns seed inputs for [`frame()`] and [`handshake`].
pub fn seeds() -> [Vec<Vec<u8>>; 2] {
    use protobuf::Message as _;
    use raft::eraftpb::{Entry, Message, MessageType};
    use raftkv_cluster::PeerUrl;

    let mut message = Message { from: 2, to: 1, term: 3, index: 4, log_term: 3, commit: 4, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    message.entries = (5..8).map(|index| Entry { term: 3, index, data: "data".into(), ..Entry::default() }).collect();
    let append = message.write_to_bytes().expect("plain data");
    message.entries.clear();
    message.set_msg_type(MessageType::MsgSnapshot);
    message.mut_snapshot().mut_metadata().set_conf_state((vec![1, 2], vec![3]).into());
    let snapshot = message.write_to_bytes().expect("plain data");
    // After four chunk lengths: a timing frame, a heartbeat with a read context, and an append.
    let short =
        [&[1, 2, 3, 4, 4, 255, 3, 2, 4, 7, 8, 1, 2, 0x18, 0x3e, 2][..], &[3 + append.len() as u8, 3, 0, 0], &append];
    let frames = vec![[&[1, 2, 3, 4], &append[..]].concat(), snapshot, short.concat()];

    let urls =
        [PeerUrl::parse("http://a:1").expect("plain data"), PeerUrl::parse("http://[::1]:2").expect("plain data")];
    let request =
        LocalIdentity::new(MemberId(2), 0xc1, &process(), &urls).request(Method::POST, CALL, MemberId(1), Bytes::new());
    let mut response = HeaderMap::new();
    LocalIdentity::new(MemberId(2), 0xc1, &process(), &[]).insert_response_headers(&mut response, Some(MemberId(1)));
    response.insert(REJECTION, HeaderValue::from_static("removed"));
    let text = |headers: &HeaderMap| {
        let lines = headers.iter().map(|(name, value)| format!("\n{name}: {}", value.to_str().expect("plain data")));
        lines.collect::<String>().into_bytes()
    };
    let headers = vec![text(request.headers()), text(&response)];
    [frames, headers]
}
