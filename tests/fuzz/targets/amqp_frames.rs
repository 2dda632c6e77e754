//! Decodes the input as the frames of an AMQP client. A decoded frame must be equal after it is
//! written and read again, and each value in its headers must be readable.

use bytes::BytesMut;
use quipu::amqp::codec::{Frame, Value};

const FRAME_BYTES_MAX: usize = 128 << 10;

pub(crate) fn run(input: &[u8]) {
    let mut received = BytesMut::from(input);
    while let Ok(Some((channel, frame))) = Frame::take(&mut received, FRAME_BYTES_MAX) {
        if let Frame::Header { properties, .. } = &frame {
            for (_, value) in properties.headers.iter().flat_map(|table| &table.0) {
                read(value);
            }
        }
        let mut written = BytesMut::new();
        frame.put(&mut written, channel);
        assert_eq!(Frame::take(&mut written, FRAME_BYTES_MAX), Ok(Some((channel, frame))));
        assert!(written.is_empty());
    }
}

fn read(value: &Value) {
    std::hint::black_box((value.as_integer(), value.as_bool(), value.as_text()));
    match value.encoded() {
        ('F', _) => value.as_table().expect("it was checked").0.iter().for_each(|(_, it)| read(it)),
        ('A', _) => value.as_array().expect("it was checked").iter().for_each(read),
        _ => {}
    }
}
