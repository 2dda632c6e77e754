use futures_util::FutureExt as _;
use http_body::{Body as HttpBody, Frame};
use proptest::prelude::*;
use proptest::sample::Index;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status, Streaming};

use super::*;
use crate::proto::v1::{ProduceRequest, ProduceStreamRequest};

const MESSAGE_BYTES_MAX: usize = 200_000;

/// A body with these pieces and its end.
struct Pieces(Vec<Result<Frame<Bytes>, Status>>);

impl HttpBody for Pieces {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready((!self.0.is_empty()).then(|| self.0.remove(0)))
    }
}

fn body(pieces: &[&[u8]]) -> Body {
    let data = |piece: &&[u8]| Ok(Frame::data(Bytes::copy_from_slice(piece)));
    Body::new(Pieces(pieces.iter().map(data).collect()))
}

fn request(request_id: u64, bytes: usize) -> ProduceStreamRequest {
    let batch = Bytes::from(vec![request_id as u8; bytes]);
    let produce = ProduceRequest { topic: "cords".into(), batch, ..ProduceRequest::default() };
    ProduceStreamRequest { request_id, produce: Some(produce) }
}

fn sent(requests: &[ProduceStreamRequest], status: Option<Status>) -> (Vec<Bytes>, HeaderMap) {
    let ends = status.into_iter().map(Err);
    let all: Vec<_> = requests.iter().cloned().map(Ok).chain(ends).collect();
    let mut body = Body::new(OutgoingStream::response(tokio_stream::iter(all), None));
    let mut pieces = Vec::new();
    let mut trailers = HeaderMap::new();
    let mut next = || std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never();
    while let Some(frame) = next().expect("the body never waits") {
        match frame.unwrap().into_data() {
            Ok(piece) => pieces.push(piece),
            Err(frame) => trailers = frame.into_trailers().unwrap(),
        }
    }
    (pieces, trailers)
}

fn received(mut messages: Streaming<ProduceStreamRequest>) -> (Vec<ProduceStreamRequest>, Code) {
    let mut received = Vec::new();
    loop {
        match messages.message().now_or_never().expect("the body never waits") {
            Ok(Some(message)) => received.push(message),
            Ok(None) => return (received, Code::Ok),
            Err(status) => return (received, status.code()),
        }
    }
}

#[test]
fn a_short_message_does_not_keep_the_memory_of_its_frame() {
    let (pieces, _) = sent(&[request(1, 100), request(2, MESSAGE_BYTES_MAX / 2)], None);
    let frame = Bytes::from(pieces.concat());
    let whole = Body::new(Pieces(vec![Ok(Frame::data(frame.clone()))]));
    let mut messages = of_request::<ProduceStreamRequest>(whole, MESSAGE_BYTES_MAX, None);
    let short = messages.message().now_or_never().unwrap().unwrap().unwrap();
    drop(messages);
    assert!(frame.is_unique(), "{short:?}");
}

#[test]
fn incomplete_requests_and_unread_responses_take_memory() {
    let memory = crate::proto::stream::ClientMemory::new(MESSAGE_BYTES_MAX * 100);
    let client = memory.open(Default::default(), true);
    let used = || memory.used_bytes().0 as usize;
    let large = request(1, MESSAGE_BYTES_MAX / 2);
    let (pieces, _) = sent(std::slice::from_ref(&large), None);
    let bytes = pieces.concat();
    let (sender, pieces) = tokio::sync::mpsc::channel::<Bytes>(2);
    let pieces = tokio_stream::wrappers::ReceiverStream::new(pieces);
    let mut requests = of_request::<ProduceStreamRequest>(
        Body::new(PieceStream(pieces)),
        MESSAGE_BYTES_MAX,
        Some(client.share()),
    );
    sender.try_send(Bytes::copy_from_slice(&bytes[..bytes.len() - 1])).unwrap();
    assert!(requests.message().now_or_never().is_none());
    assert!(used() > 90_000, "{}", used());
    sender.try_send(Bytes::copy_from_slice(&bytes[bytes.len() - 1..])).unwrap();
    assert_eq!(requests.message().now_or_never().unwrap().unwrap(), Some(large));
    assert!(used() > 90_000, "it counts until the next one is requested");
    assert!(requests.message().now_or_never().is_none());
    assert_eq!(used(), 0);

    let response = OutgoingStream::response(
        tokio_stream::once(Ok(BigText { text: "x".repeat(100_000) })),
        Some(client),
    );
    let mut body = Body::new(response);
    let frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never();
    assert!(used() > 100_000, "{}", used());
    drop((frame, body));
    assert_eq!(used(), 0);
}

/// A body that waits for pieces.
struct PieceStream(tokio_stream::wrappers::ReceiverStream<Bytes>);

impl HttpBody for PieceStream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.0).poll_next(cx).map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
    }
}

/// A message without payloads.
#[derive(Clone, PartialEq, prost::Message)]
struct BigText {
    #[prost(string, tag = "1")]
    text: String,
}

impl SmallMessage for BigText {}

#[test]
fn messages_decode_unchanged_however_they_are_split() {
    let requests = [request(1, 0), request(2, 300), request(3, 0), ProduceStreamRequest::default()];
    let (pieces, _) = sent(&requests, None);
    let bytes = pieces.concat();
    let mut expected = Vec::new();
    for request in &requests {
        expected.extend([&[0][..], &(request.encoded_len() as u32).to_be_bytes()].concat());
        expected.extend(request.encode_to_vec());
    }
    assert_eq!(bytes.len(), expected.len());
    for first in 0..=bytes.len() {
        for second in [first, (first + 3).min(bytes.len()), bytes.len()] {
            let pieces = [&bytes[..first], &bytes[first..second], &bytes[second..]];
            let found = received(of_request(body(&pieces), MESSAGE_BYTES_MAX, None));
            assert_eq!(found, (requests.to_vec(), Code::Ok), "split at {first} and {second}");
        }
    }
    let each: Vec<&[u8]> = bytes.chunks(1).collect();
    let found = received(of_request(body(&each), MESSAGE_BYTES_MAX, None));
    assert_eq!(found, (requests.to_vec(), Code::Ok));
}

proptest! {
    #[test]
    fn the_places_of_the_cuts_change_neither_messages_nor_errors(
        sizes in prop::collection::vec(prop_oneof![0..300usize, 0..MESSAGE_BYTES_MAX / 2], 0..5),
        damage in prop::option::of((0..12usize, any::<u8>())),
        cuts in prop::collection::vec(any::<Index>(), 0..8),
    ) {
        let requests = Vec::from_iter((0..).zip(sizes).map(|(id, bytes)| request(id, bytes)));
        let mut bytes = sent(&requests, None).0.concat();
        // The first bytes are the prefix of a message, and the keys and lengths of its fields.
        if let Some((place, value)) = damage && let Some(byte) = bytes.get_mut(place) {
            *byte = value;
        }
        let mut places = Vec::from_iter(cuts.iter().map(|cut| cut.index(bytes.len() + 1)));
        places.extend([0, bytes.len()]);
        places.sort_unstable();
        let pieces = Vec::from_iter(places.windows(2).map(|ends| &bytes[ends[0]..ends[1]]));
        let found = received(of_request(body(&pieces), MESSAGE_BYTES_MAX, None));
        prop_assert!(found == received(of_request(body(&[&bytes]), MESSAGE_BYTES_MAX, None)));
        prop_assert!(damage.is_some() || found == (requests, Code::Ok));
    }
}

#[test]
fn a_large_payload_is_never_copied() {
    let request = request(7, 100_000);
    let payload = request.produce.as_ref().unwrap().batch.as_ptr();
    let (pieces, _) = sent(&[request], None);
    let large = pieces.iter().find(|piece| piece.len() == 100_000).unwrap();
    assert_eq!(large.as_ptr(), payload);
    let pieces = pieces.into_iter().map(|piece| Ok(Frame::data(piece))).collect();
    let messages = of_request(Body::new(Pieces(pieces)), MESSAGE_BYTES_MAX, None);
    let (received, _) = received(messages);
    assert_eq!(received[0].produce.as_ref().unwrap().batch.as_ptr(), payload);
}

#[test]
fn small_payloads_are_copied_when_the_receiver_is_ready() {
    let requests: Vec<_> = (0..4).map(|id| request(id, 10_000)).collect();
    let mut out = BytesListBuilder::default();
    requests.iter().for_each(|request| request.clone().put(&mut out));
    let mut waiting = out.finish();
    let pieces: Vec<_> = waiting.pieces.iter().map(|piece| piece.as_ptr()).collect();
    let is_kept = |request: &ProduceStreamRequest| {
        pieces.contains(&request.produce.as_ref().unwrap().batch.as_ptr())
    };
    assert!(requests.iter().all(is_kept));
    let frames: Vec<_> = std::iter::from_fn(|| waiting.pop_frame(None)).collect();
    assert_eq!(frames.len(), 2);
    let encoded: Vec<_> = requests.iter().map(prost::Message::encode_to_vec).collect();
    assert_eq!(frames.concat(), encoded.concat());
}

#[test]
fn small_messages_are_sent_together() {
    let requests: Vec<_> = (0..20).map(|id| request(id, 10)).collect();
    let (pieces, trailers) = sent(&requests, None);
    assert_eq!(pieces.len(), 1);
    assert_eq!(trailers["grpc-status"], "0");
}

#[test]
fn a_stream_ends_with_the_status_of_the_sender() {
    let (pieces, trailers) = sent(&[request(1, 5)], Some(Status::aborted("enough")));
    let mut frames: Vec<_> = pieces.into_iter().map(|piece| Ok(Frame::data(piece))).collect();
    frames.push(Ok(Frame::trailers(trailers)));
    let response = Response::new(Body::new(Pieces(frames)));
    let messages = of_response(response, MESSAGE_BYTES_MAX).unwrap();
    assert_eq!(received(messages), (vec![request(1, 5)], Code::Aborted));
    let failed: Response<Body> = Status::not_found("nowhere").into_http();
    let failed = of_response::<BytesList>(failed, MESSAGE_BYTES_MAX).unwrap_err();
    assert_eq!((failed.code(), failed.message()), (Code::NotFound, "nowhere"));
    let broken = Pieces(vec![Err(Status::unavailable("the connection broke"))]);
    let messages = of_request(Body::new(broken), MESSAGE_BYTES_MAX, None);
    assert_eq!(received(messages), (vec![], Code::Unavailable));
}

#[test]
fn invalid_messages_are_rejected() {
    let (pieces, _) = sent(&[request(1, 50)], None);
    let whole = pieces.concat();
    let good = &whole[..];
    for (piece, code, why) in [
        (&[1, 0, 0, 0, 1, 0][..], Code::Internal, "compressed"),
        (&[9, 0, 0, 0, 1, 0], Code::Internal, "an invalid flag"),
        (&[0, 0, 4, 0, 0], Code::OutOfRange, "too long"),
        (&[0, 255, 255, 255, 255], Code::OutOfRange, "far too long"),
        (&[0, 0, 0, 0, 2, 255, 255], Code::InvalidArgument, "an invalid message"),
        (&[0, 0], Code::Internal, "a truncated prefix"),
        (&good[..30], Code::Internal, "a truncated message"),
        (&good[..5], Code::Internal, "only a prefix"),
    ] {
        let (before, found) = received(of_request(body(&[good, piece]), MESSAGE_BYTES_MAX, None));
        assert_eq!((before.len(), found), (1, code), "{why}");
    }
}

#[test]
fn a_message_in_many_small_pieces_uses_only_its_length() {
    let (pieces, _) = sent(&[request(3, 60_000)], None);
    let whole = pieces.concat();
    let each: Vec<&[u8]> = whole.chunks(100).collect();
    let mut messages = of_request::<BytesList>(body(&each), MESSAGE_BYTES_MAX, None);
    let mut list = messages.message().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(list.remaining(), whole.len() - 5);
    let pieces: Vec<_> = std::iter::from_fn(|| list.pop()).collect();
    assert!(pieces.len() <= 2, "expected the bytes after the prefix and the rest");
    assert!(pieces.concat() == whole[5..]);
}

#[test]
fn an_interrupted_request_does_not_seem_complete() {
    let broken = [Ok(request(1, 5)), Err(Status::aborted("enough"))];
    let body = Body::new(OutgoingStream::request(tokio_stream::iter(broken)));
    let found = received(of_request(body, MESSAGE_BYTES_MAX, None));
    assert_eq!(found, (vec![request(1, 5)], Code::Aborted));
}

#[tokio::test]
async fn a_stream_waits_for_later_messages() {
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let body = Body::new(OutgoingStream::response(requests, None));
    let sending = tokio::spawn(async move {
        for id in 0..50 {
            let sent = sender.send(Ok(request(id, 700 * id as usize))).await;
            sent.unwrap();
            tokio::task::yield_now().await;
        }
    });
    let mut messages = of_response(Response::new(body), MESSAGE_BYTES_MAX).unwrap();
    for id in 0..50 {
        let next = tokio::time::timeout(std::time::Duration::from_secs(20), messages.message());
        let message: ProduceStreamRequest = next.await.unwrap().unwrap().unwrap();
        assert_eq!(message, request(id, 700 * id as usize));
    }
    sending.await.unwrap();
    assert!(messages.message().await.unwrap().is_none());
}

#[test]
fn a_bytes_list_can_be_sent_as_a_message() {
    let mut messages = of_request::<BytesList>(body(&[&[0, 0, 0, 0, 3], b"a", b"bc"]), 3, None);
    let mut list = messages.message().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(list.copy_to_bytes(3), b"abc"[..]);
}

fn list(pieces: &[&'static [u8]]) -> BytesList {
    let mut list = BytesList::default();
    pieces.iter().for_each(|piece| list.push(Bytes::from_static(piece)));
    list
}

#[test]
fn bytes_within_a_piece_are_not_copied() {
    static PIECE: &[u8] = b"within one";
    let mut list = list(&[b"a", PIECE, b"after"]);
    list.advance(1);
    let taken = list.copy_to_bytes(PIECE.len() - 1);
    assert_eq!(taken.as_ptr(), PIECE.as_ptr());
    assert_eq!(list.copy_to_bytes(1).as_ptr(), PIECE[PIECE.len() - 1..].as_ptr());
    assert_eq!((list.remaining(), list.chunk()), (5, &b"after"[..]));
}

#[test]
fn pieces_read_like_one_buffer() {
    let all = b"knots in many cords";
    for cut in 0..=all.len() {
        let mut list = list(&[&all[..3], b"", &all[3..4], &all[4..]]);
        let mut first = list.split_to(cut);
        assert_eq!((first.remaining(), list.remaining()), (cut, all.len() - cut));
        assert_eq!(first.copy_to_bytes(cut), all[..cut]);
        assert_eq!(list.copy_to_bytes(all.len() - cut), all[cut..]);
        assert!(list.pop().is_none());
    }
    let mut list = list(&[&all[..3], &all[3..]]);
    let mut slices = [IoSlice::new(&[]); 3];
    assert_eq!(list.chunks_vectored(&mut slices), 2);
    assert_eq!([&*slices[0], &*slices[1]].concat(), all);
    list.advance(4);
    assert_eq!(list.chunk(), &all[4..]);
}

#[test]
#[should_panic(expected = "20 bytes requested of 1")]
fn reading_past_the_end_panics() {
    list(&[b"a"]).split_to(20);
}

#[test]
fn large_payloads_are_not_copied() {
    let large = Bytes::from(vec![1; PIECE_BYTES_MIN]);
    let small = Bytes::from(vec![2; 5_000]);
    let mut out = BytesListBuilder::default();
    out.inline_buffer().put_u8(0);
    out.put(large.clone());
    (0..20).for_each(|_| out.put(small.clone()));
    assert_eq!(out.bytes(), 1 + large.len() + 20 * small.len());
    let mut list = out.finish();
    assert_eq!(list.pop().unwrap(), [0][..]);
    assert_eq!(list.pop().unwrap().as_ptr(), large.as_ptr());
    let gathered: Vec<_> = std::iter::from_fn(|| list.pop()).collect();
    assert!(gathered.iter().all(|piece| piece.len() <= GATHERED_BYTES));
    assert_eq!(gathered.concat(), vec![2; 100_000]);
    assert_eq!(out.bytes(), 0);
}
