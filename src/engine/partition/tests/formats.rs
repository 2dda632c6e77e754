//! Tests of the encoding of commands and checkpoints: golden bytes, round trips and invalid input.

use proptest::collection::vec;
use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::partition::{CommandError, FenceGeneration, METADATA_BYTES_MAX, ResetOffsets, SetRole};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Commands of several kinds. `tests/program/project/fields.txt` has the fields of all.
fn commands() -> [Command; 6] {
    let fence = FenceGeneration { group: group("g"), generation: 3, is_new: true, start: 1 };
    [
        Command::InitProducer(InitProducer { producer_id: 7, fence_previous: true }),
        commit(3, 2),
        Command::ResetOffsets(ResetOffsets {
            group: group("g"),
            offset: 2,
            above: 0,
            id: 0,
            after: None,
            keeps_dead_letters: false,
            keeps_leases: false,
            is_of_link: false,
        }),
        Command::DeleteGroup(group("g")),
        Command::FenceGeneration(fence),
        Command::SetRole(SetRole { version: 2, seal: Some(Uuid::from_u128(5).into()) }),
    ]
}

/// Returns a state with at least one element of each kind.
fn sample() -> State {
    let mut replica = Replica::new();
    replica.init(7, false).unwrap();
    replica.store(batch(0, 2));
    replica.store(batch(2, 1));
    replica.command(&commands()[4]).unwrap();
    replica.command(&commit(3, 2)).unwrap();
    let empty = FenceGeneration { group: group("h"), generation: 1, is_new: false, start: 0 };
    replica.command(&Command::FenceGeneration(empty)).unwrap();
    let effect = replica.append(Kind::LogStart, 1u64.to_le_bytes().to_vec());
    assert_eq!(effect, Effect::LogStart(Ok(1)));
    replica.state
}

/// Returns the bytes with a valid checksum.
fn resign(mut bytes: Vec<u8>) -> Vec<u8> {
    let body = bytes.len() - 4;
    let crc = crc32fast::hash(&bytes[..body]);
    bytes[body..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

#[test]
fn the_format_of_commands_has_not_changed() {
    let golden = [
        "0a04 0807 1001",
        "121f 0a09 090000000000000067 1003 1a09 110500000000000000 2002 2801 32016d",
        "1a0d 0a09 090000000000000067 1002",
        "2209 090000000000000067",
        "2a11 0a09 090000000000000067 1003 1801 2001",
        "82010d 0802 1209 110500000000000000",
    ];
    for (command, golden) in commands().iter().zip(golden) {
        assert_eq!(hex(&command.to_payload()), golden.replace(' ', ""), "{command:?}");
    }
}

#[test]
fn the_format_of_checkpoints_has_not_changed() {
    let golden = "0807 1206 08e80710e807 1801 221d 0807 1219 10e807 1a07 1002 1d0000cdab 1a0b \
                  0802 1001 1d0200cdab 2002 2a23 0a09 090000000000000067 1216 0803 1212 0802 1001 \
                  1a09 110500000000000000 2201 6d 2a11 0a09 090000000000000068 1204 0801 1200 \
                  9455c38f";
    assert_eq!(hex(&sample().checkpoint()), golden.replace(' ', ""));
}

#[test]
fn a_truncated_or_extended_command_is_malformed() {
    for command in commands() {
        let bytes = command.to_payload();
        assert_eq!(Command::decode(&bytes), Ok(command));
        for length in 0..bytes.len() {
            let error = Command::decode(&bytes[..length]).unwrap_err();
            assert!(matches!(error, CommandError::Malformed { .. }), "{length}: {error}");
        }
        let longer = [&bytes[..], &[0]].concat();
        assert!(Command::decode(&longer).is_err());
    }
}

#[test]
fn metadata_that_is_too_long_is_rejected() {
    let with_metadata = |length| {
        let metadata = "x".repeat(length);
        Command::OffsetCommit(OffsetCommit { metadata, ..OffsetCommit::default() }).to_payload()
    };
    assert!(Command::decode(&with_metadata(METADATA_BYTES_MAX)).is_ok());
    let error = Command::decode(&with_metadata(METADATA_BYTES_MAX + 1)).unwrap_err();
    assert!(error.is_deterministic(), "{error}");
}

#[test]
fn any_flipped_bit_of_a_checkpoint_is_detected() {
    let bytes = sample().checkpoint();
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let error = State::from_checkpoint(&flipped).unwrap_err();
        assert!(error.contains("checksum does not match"), "{error}");
    }
}

#[test]
fn a_checkpoint_has_one_encoding() {
    let bytes = sample().checkpoint();
    let data = &bytes[..bytes.len() - 4];
    let unknown_field = [data, &[0x80, 0x7d, 1], &[0; 4]].concat();
    let repeated_groups = [data, data, &[0; 4]].concat();
    for other in [unknown_field, repeated_groups] {
        let error = State::from_checkpoint(&resign(other)).unwrap_err();
        assert!(error.contains("does not know"), "{error}");
    }
}

#[test]
fn the_empty_state_has_a_checkpoint_but_empty_bytes_are_invalid() {
    let state = State::new();
    assert_eq!(State::from_checkpoint(&state.checkpoint()), Ok(state));
    assert_eq!(State::from_checkpoint(b""), Err("the checkpoint is truncated"));
}

#[test]
fn digests_of_different_states_differ() {
    let mut replica = Replica::new();
    let mut digests = vec![replica.state.digest()];
    for id in 1..50 {
        replica.init(id, false).unwrap();
        digests.push(replica.state.digest());
    }
    let distinct: std::collections::BTreeSet<_> = digests.iter().collect();
    assert_eq!(distinct.len(), digests.len());
}

/// Checks that the bytes of a checkpoint are invalid or those of a valid state.
fn check_checkpoint(bytes: Vec<u8>) {
    let bytes = resign(bytes);
    let Ok(mut state) = State::from_checkpoint(&bytes) else { return };
    assert_eq!(&state.checkpoint()[..], &bytes[..]);
    // The state is valid: entries can be applied to it.
    let index = state.applied_index().saturating_add(1);
    if index > state.applied_index() {
        let header = Entry::new(Kind::Records, index, 1, Bytes::new(), 0).header;
        let _ = state.apply(&header, b"");
    }
}

#[test]
fn a_checkpoint_with_a_zeroed_byte_is_an_error_or_another_valid_state() {
    let checkpoint = sample().checkpoint().to_vec();
    for at in 0..checkpoint.len() {
        let mut bytes = checkpoint.clone();
        bytes[at] = 0;
        check_checkpoint(bytes);
    }
}

proptest! {
    #[test]
    fn a_command_survives_encoding(command in super::replicas::command()) {
        prop_assert_eq!(Command::decode(&command.to_payload()), Ok(command));
    }

    #[test]
    fn decoded_commands_encode_to_the_same_bytes(
        bytes in vec(prop_oneof![0..42u8, any::<u8>()], 0..60),
    ) {
        if let Ok(command) = Command::decode(&bytes) {
            prop_assert_eq!(&command.to_payload()[..], &bytes[..]);
        }
    }

    #[test]
    fn a_changed_command_is_an_error_or_another_valid_command(
        which in 0..5usize,
        at in any::<proptest::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut bytes = commands()[which].to_payload().to_vec();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        if let Ok(command) = Command::decode(&bytes) {
            prop_assert_eq!(&command.to_payload()[..], &bytes[..]);
        }
    }

    #[test]
    fn random_bytes_are_not_a_checkpoint(bytes in vec(any::<u8>(), 0..200)) {
        prop_assert!(State::from_checkpoint(&bytes).is_err());
    }

    #[test]
    fn a_changed_checkpoint_is_an_error_or_another_valid_state(
        damage in vec((any::<proptest::sample::Index>(), prop_oneof![0..4u8, any::<u8>()]), 1..4),
    ) {
        let mut bytes = sample().checkpoint().to_vec();
        for (at, byte) in damage {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        check_checkpoint(bytes);
    }
}
