//! Tests with the requests of real clients, and with malformed ones.
//!
//! Each line of `requests.txt` is a request that a client has sent: its name, the key and the
//! version of the request, and the bytes after the length. The clients are kafkajs 2.2,
//! kafka-python 3.0 and librdkafka 2.16.

use super::*;
use crate::messages::apis::{Api, ApiVersionsRequest};
use crate::messages::groups::{
    FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest,
    OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
};
use crate::messages::records::{
    FetchRequest, InitProducerIdRequest, ListOffsetsRequest, MetadataRequest, ProduceRequest,
};

fn bytes(hex: &str) -> Bytes {
    let digits = hex.as_bytes().chunks(2);
    let byte = |pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    digits.map(byte).collect::<Vec<_>>().into()
}

/// Reads a request. If it is valid, writes it again.
fn again<T: Value>(mut from: Reader, version: i16, is_flexible: bool) -> Result<Bytes, Malformed> {
    let request = T::read(&mut from)?;
    let mut to = Writer::new(version, is_flexible);
    request.write(&mut to);
    Ok(to.finish().concat().into())
}

/// Returns the requests that clients have sent: kind, version, content.
fn sent() -> impl Iterator<Item = (Api, i16, Bytes)> {
    include_str!("requests.txt").lines().map(|line| {
        let [_, key, version, request] = line.split(' ').collect::<Vec<_>>()[..] else { panic!() };
        let api = Api::of(key.parse().unwrap()).unwrap();
        let version = version.parse().unwrap();
        assert!(api.is_served(version), "{line}");
        let mut header = Reader::new(bytes(request).slice(8..), 0, false);
        Option::<String>::read(&mut header).unwrap();
        let mut content = Reader::new(header.rest(), version, api.is_flexible(version));
        content.skip_tags().unwrap();
        (api, version, content.rest())
    })
}

fn read_again(api: Api, version: i16, content: Bytes) -> Result<Bytes, Malformed> {
    let is_flexible = api.is_flexible(version);
    let again = match api {
        Api::Produce => again::<ProduceRequest>,
        Api::Fetch => again::<FetchRequest>,
        Api::ListOffsets => again::<ListOffsetsRequest>,
        Api::Metadata => again::<MetadataRequest>,
        Api::OffsetCommit => again::<OffsetCommitRequest>,
        Api::OffsetFetch => again::<OffsetFetchRequest>,
        Api::FindCoordinator => again::<FindCoordinatorRequest>,
        Api::JoinGroup => again::<JoinGroupRequest>,
        Api::Heartbeat => again::<HeartbeatRequest>,
        Api::LeaveGroup => again::<LeaveGroupRequest>,
        Api::SyncGroup => again::<SyncGroupRequest>,
        Api::ApiVersions => again::<ApiVersionsRequest>,
        Api::InitProducerId => again::<InitProducerIdRequest>,
        _ => panic!("no client has sent this request"),
    };
    again(Reader::new(content, version, is_flexible), version, is_flexible)
}

#[test]
fn requests_of_real_clients_are_read_and_written() {
    for (api, version, content) in sent() {
        let again = read_again(api, version, content.clone());
        assert_eq!(again, Ok(content), "{api:?} {version}");
    }
    assert!(sent().count() > 30);
}

#[test]
fn no_changed_byte_of_a_request_causes_a_panic() {
    let mut refused = 0;
    for (api, version, content) in sent() {
        for position in 0..content.len() {
            for byte in [0, 1, 0x7F, 0x80, 0xFF] {
                let mut changed = content.to_vec();
                changed[position] = byte;
                refused += u32::from(read_again(api, version, changed.into()).is_err());
            }
        }
    }
    assert!(refused > 1_000, "only {refused} were refused");
}

#[test]
fn lengths_beyond_the_request_are_malformed() {
    for (request, version) in [("7fffffff", 1), ("0000000900", 1), ("ffffffff0f", 9), ("05", 9)] {
        let mut from = Reader::new(bytes(request), version, version >= 9);
        assert_eq!(MetadataRequest::read(&mut from), Err(Malformed), "{request}");
    }
}

#[test]
fn an_array_of_tiny_elements_takes_little_memory() {
    let mut request = vec![0xFF; 2 * ELEMENTS_MAX + 6];
    request[..4].copy_from_slice(&(ELEMENTS_MAX as u32 + 1).to_be_bytes());
    let mut from = Reader::new(request.into(), 1, false);
    assert_eq!(Vec::<Option<String>>::read(&mut from), Err(Malformed));
}

#[test]
fn a_long_text_is_shortened_for_versions_with_short_lengths() {
    let text = "é".repeat(20_000);
    for (is_flexible, len) in [(true, 40_000), (false, 32_766)] {
        let mut to = Writer::new(0, is_flexible);
        text.write(&mut to);
        7_i32.write(&mut to);
        let mut from = Reader::new(to.finish().concat().into(), 0, is_flexible);
        assert_eq!(String::read(&mut from).unwrap().len(), len);
        assert_eq!(i32::read(&mut from), Ok(7));
    }
}
