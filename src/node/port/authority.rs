//! Shortens the host name of requests that name several servers.
//!
//! A client for C++, Python, Ruby or PHP takes several addresses:
//! `ipv4:10.0.0.1:7401,10.0.0.2:7401`. It sends the whole list as host name, in the header
//! `:authority`. The HTTP library rejects such a request, because a host name has one port. The
//! server needs no host name. So this filter replaces the separators behind the first address by
//! dots, before the HTTP library reads the request.
//!
//! * A replacement has the same length. So frames stay valid, and the HPACK tables of client and
//!   server stay equal.
//! * Only header frames are changed, and in them only the value of this header.
//! * These clients send the name and the value without Huffman coding.
//!
//! The filter also counts requests and the bytes of their bodies, for
//! [`quipu_api::connection::unread`]. The HTTP library keeps a frame until it is complete, so only
//! frames with parts of a body may be large.

/// Length of the header of an HTTP/2 frame.
const FRAME_HEAD_BYTES: usize = 9;
/// Maximum size of a frame without a part of a body: several times that of all headers.
const OTHER_FRAME_BYTES_MAX: usize = 64 << 10;
/// The type of frames with parts of a body.
const DATA: u8 = 0;
/// The type of frames that begin a request.
const HEADERS: u8 = 1;
/// The name of the header as an HPACK string: its length and its characters. The first byte is no
/// character of a header, so this is never a part of another string.
const NAME: &[u8; 11] = b"\x0a:authority";

/// Finds and changes the header in the bytes of one connection.
#[derive(Debug, Default)]
pub(super) struct AuthorityFilter {
    /// The received part of a frame's header.
    head: [u8; FRAME_HEAD_BYTES],
    head_bytes: usize,
    /// Number of bytes up to the end of the frame.
    frame_bytes: usize,
    kind: u8,
    field: Field,
}

/// The parts of requests in some bytes of a connection.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Found {
    /// The number of requests that begin.
    pub requests: usize,
    /// The number of bytes of bodies.
    pub body_bytes: usize,
    /// True if a frame is too large.
    pub is_invalid: bool,
}

/// The position in the fields of a request.
#[derive(Debug, Clone, Copy)]
enum Field {
    /// This many bytes of [`NAME`] were read.
    Name(usize),
    /// The name was read. The length of the value follows.
    Length,
    /// The length has further bytes. They add multiples of `1 << shift`.
    LongLength { bytes: usize, shift: u32 },
    /// The value has `bytes` further bytes. `is_list` is true behind the first address.
    Value { bytes: usize, is_list: bool },
}

impl Default for Field {
    fn default() -> Self {
        Self::Name(0)
    }
}

impl AuthorityFilter {
    /// Changes the next bytes that were received after the HTTP/2 preface.
    pub(super) fn apply(&mut self, mut bytes: &mut [u8]) -> Found {
        let mut found = Found::default();
        while !bytes.is_empty() {
            if self.frame_bytes == 0 {
                let missing = FRAME_HEAD_BYTES - self.head_bytes;
                let (head, rest) = bytes.split_at_mut(missing.min(bytes.len()));
                if let Some(kind) = self.take_head(head) {
                    found.requests += usize::from(kind == HEADERS);
                    found.is_invalid |= kind != DATA && self.frame_bytes > OTHER_FRAME_BYTES_MAX;
                }
                bytes = rest;
                continue;
            }
            let (content, rest) = bytes.split_at_mut(self.frame_bytes.min(bytes.len()));
            self.frame_bytes -= content.len();
            match self.kind {
                DATA => found.body_bytes += content.len(),
                HEADERS => content.iter_mut().for_each(|byte| self.field = self.field.read(byte)),
                _ => {}
            }
            bytes = rest;
        }
        found
    }

    /// Returns the type of a frame whose header is complete.
    fn take_head(&mut self, part: &[u8]) -> Option<u8> {
        let end = self.head_bytes + part.len();
        self.head[self.head_bytes..end].copy_from_slice(part);
        self.head_bytes = end % FRAME_HEAD_BYTES;
        if end < FRAME_HEAD_BYTES {
            return None;
        }
        let [a, b, c, kind, ..] = self.head;
        self.frame_bytes = u32::from_be_bytes([0, a, b, c]) as usize;
        self.kind = kind;
        self.field = Field::default();
        Some(kind)
    }
}

impl Field {
    /// Reads the next byte, and returns the position after it.
    fn read(self, byte: &mut u8) -> Self {
        match self {
            Self::Name(read) if *byte == NAME[read] && read + 1 == NAME.len() => Self::Length,
            Self::Name(read) if *byte == NAME[read] => Self::Name(read + 1),
            Self::Name(_) => Self::Name(usize::from(*byte == NAME[0])),
            // The highest bit stands for Huffman coding.
            Self::Length if *byte >= 0x80 => Self::default(),
            Self::Length if *byte == 0x7F => Self::LongLength { bytes: 0x7F, shift: 0 },
            Self::Length => Self::value(usize::from(*byte), false),
            Self::LongLength { bytes, shift } => {
                let bytes = bytes + (usize::from(*byte & 0x7F) << shift);
                match *byte {
                    ..0x80 => Self::value(bytes, false),
                    // The HTTP library rejects a header of this size.
                    _ if shift >= 14 => Self::default(),
                    _ => Self::LongLength { bytes, shift: shift + 7 },
                }
            }
            Self::Value { bytes, is_list } => {
                if is_list && matches!(byte, b':' | b'[' | b']') {
                    *byte = b'.';
                }
                Self::value(bytes - 1, is_list || *byte == b',')
            }
        }
    }

    fn value(bytes: usize, is_list: bool) -> Self {
        if bytes == 0 { Self::default() } else { Self::Value { bytes, is_list } }
    }
}

#[cfg(test)]
mod tests {
    use tonic::codegen::http::uri::Authority;

    use super::*;

    fn frame(kind: u8, content: &[u8]) -> Vec<u8> {
        let length = (content.len() as u32).to_be_bytes();
        [&length[1..], &[kind, 4, 0, 0, 0, 1], content].concat()
    }

    /// Returns the fields of a request as gRPC's C core encodes them.
    fn fields(authority: &str) -> Vec<u8> {
        let length = match authority.len() {
            short @ ..0x7F => vec![short as u8],
            long => vec![0x7F, (long - 0x7F) as u8 | 0x80, ((long - 0x7F) >> 7) as u8],
        };
        let path = b"@\x05:path\x1c/quipu.v1.LogService/Produce";
        [&path[..], b"@\x0a:authority", &length, authority.as_bytes(), b"\x83\x86"].concat()
    }

    /// Returns the bytes after the filter, which gets `piece` bytes at a time.
    fn filtered(sent: &[u8], piece: usize) -> Vec<u8> {
        let mut filter = AuthorityFilter::default();
        let mut received = sent.to_vec();
        received.chunks_mut(piece).for_each(|bytes| {
            filter.apply(bytes);
        });
        received
    }

    #[test]
    fn a_list_of_addresses_becomes_a_valid_host_name() {
        let many = ["10.0.0.1:7401"; 20].join(",");
        let shortened = many.replace(':', ".").replacen("1.7401", "1:7401", 1);
        for (sent, expected) in [
            ("127.0.0.1:7401,127.0.0.1:7402", "127.0.0.1:7401,127.0.0.1.7402"),
            ("[::1]:7401,[::1]:7402", "[::1]:7401,...1..7402"),
            (many.as_str(), shortened.as_str()),
        ] {
            assert!(sent.parse::<Authority>().is_err());
            assert!(expected.parse::<Authority>().is_ok(), "{expected}");
            // The second request follows other frames, one of them empty.
            let all = |authority| {
                let data = frame(0, &fields("a:1,b:2"));
                let request = frame(1, &fields(authority));
                [frame(4, b""), request.clone(), data, request].concat()
            };
            for piece in [1, 7, 100_000] {
                assert_eq!(filtered(&all(sent), piece), all(expected), "{piece} bytes at a time");
            }
        }
    }

    #[test]
    fn requests_and_their_bodies_are_counted() {
        let mut sent = [frame(4, b"none"), frame(1, &fields("x")), frame(0, b"body")].concat();
        let count = |sent: &mut [u8], piece| {
            let mut filter = AuthorityFilter::default();
            let found = sent.chunks_mut(piece).map(|bytes| filter.apply(bytes));
            found.fold((0, 0, false), |(requests, bytes, is_invalid), found| {
                (requests + found.requests, bytes + found.body_bytes, is_invalid | found.is_invalid)
            })
        };
        assert_eq!(count(&mut sent, 1), (1, 4, false));
        assert_eq!(count(&mut sent, 100_000), (1, 4, false));
        let large = vec![0; OTHER_FRAME_BYTES_MAX + 1];
        assert_eq!(count(&mut frame(0, &large), 100_000), (0, large.len(), false));
        assert_eq!(count(&mut frame(9, &large)[..9], 9), (0, 0, true));
    }

    #[test]
    fn other_requests_stay_as_they_are() {
        for authority in ["127.0.0.1:7401", "[::1]:7401", "quipu.example:7401", ""] {
            let sent = frame(1, &fields(authority));
            assert_eq!(filtered(&sent, 5), sent);
        }
        let huffman = frame(1, b"@\x0a:authority\x83,:,\x86");
        assert_eq!(filtered(&huffman, 5), huffman);
    }

    #[test]
    fn any_bytes_are_accepted() {
        let mut state = 1_u32;
        let mut random = || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 24) as u8
        };
        for _ in 0..2_000 {
            let length = random();
            let noise: Vec<u8> = (0..length).map(|_| random()).collect();
            let sent = [frame(1, &[&NAME[..], &noise].concat()), noise].concat();
            assert_eq!(filtered(&sent, 3).len(), sent.len());
        }
    }
}
