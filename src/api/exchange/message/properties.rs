//! The properties of a message.

use bytes::{BufMut as _, Bytes, BytesMut};

use super::fields::{Field, Reader, Short, Writer};
use super::{Malformed, Table};

/// Declares the properties in their order, each with its bit in the flags.
macro_rules! properties {
    ($($(#[$doc:meta])* $bit:literal $name:ident: $kind:ty,)+) => {
        /// The properties of a message. Most of them have a meaning only for applications.
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub struct Properties {
            $($(#[$doc])* pub $name: Option<$kind>,)+
        }

        impl Properties {
            /// Decodes the flags and the properties that they name.
            ///
            /// # Errors
            /// [`Malformed::Invalid`].
            pub fn decode(bytes: Bytes) -> Result<Self, Malformed> {
                let mut reader = Reader::new(bytes);
                let flags = u16::read(&mut reader)?;
                let mut properties = Self::default();
                $(if flags & 1 << $bit != 0 {
                    properties.$name = Some(Field::read(&mut reader)?);
                })+
                Ok(properties)
            }

            /// Appends the flags and the properties to `buffer`.
            pub fn put(&self, buffer: &mut BytesMut) {
                buffer.put_u16(0 $(| u16::from(self.$name.is_some()) << $bit)+);
                $(if let Some(value) = &self.$name {
                    value.write(&mut Writer::new(buffer));
                })+
            }
        }
    };
}

properties! {
    15 content_type: Short,
    14 content_encoding: Short,
    13 headers: Table,
    /// 2 asks for a persistent message. Quipu stores each message, whatever its mode.
    12 delivery_mode: u8,
    11 priority: u8,
    10 correlation_id: Short,
    9 reply_to: Short,
    /// The time to live in milliseconds, as a decimal number.
    8 expiration: Short,
    7 message_id: Short,
    6 timestamp: u64,
    /// The property `type`.
    5 kind: Short,
    /// The name with which the publisher has logged in.
    4 user_id: Short,
    3 app_id: Short,
    2 cluster_id: Short,
}
