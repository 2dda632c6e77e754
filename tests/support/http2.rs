//! HTTP/2 frames, for tests that control each byte of a connection.

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const CONTINUATION: u8 = 9;
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;
/// The flag of a frame that acknowledges settings.
pub const ACK: u8 = 1;

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Returns a header field in HPACK, without compression.
pub fn literal(name: &str, value: &str) -> Vec<u8> {
    let mut field = vec![0];
    for text in [name, value] {
        // The first byte has seven bits of the length. Further ones have the rest.
        field.push(text.len().min(127) as u8);
        if let Some(mut rest) = text.len().checked_sub(127) {
            while rest >= 128 {
                field.push(rest as u8 | 128);
                rest >>= 7;
            }
            field.push(rest as u8);
        }
        field.extend(text.as_bytes());
    }
    field
}

/// Returns the HEADERS frame that begins a call of `method`.
pub fn call(stream: u32, method: &str) -> Vec<u8> {
    call_to("x", stream, method)
}

/// Like [`call`], with a host name.
pub fn call_to(authority: &str, stream: u32, method: &str) -> Vec<u8> {
    let path = format!("/quipu.v1.LogService/{method}");
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path.as_str()),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let block: Vec<u8> = fields.iter().flat_map(|(name, value)| literal(name, value)).collect();
    frame(HEADERS, END_HEADERS, stream, &block)
}

/// Returns the number of frames of each type.
pub fn kinds_of(bytes: &[u8]) -> [usize; 16] {
    let mut kinds = [0; 16];
    let mut at = 0;
    while at + 9 <= bytes.len() {
        kinds[usize::from(bytes[at + 3]) & 15] += 1;
        at += 9 + u32::from_be_bytes([0, bytes[at], bytes[at + 1], bytes[at + 2]]) as usize;
    }
    kinds
}
