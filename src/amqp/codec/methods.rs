//! The methods of AMQP 0-9-1, with the extensions of RabbitMQ.
//!
//! <https://www.rabbitmq.com/amqp-0-9-1-reference> explains the fields. Fields with the name
//! `reserved` have lost their meaning.

use bytes::Bytes;
use quipu_api::exchange::message::fields::{Field, Reader, Writer};

use super::{Malformed, Table};

/// Declares the methods, each with its name, the numbers of its class and method, and its fields.
macro_rules! methods {
    ($(
        $name:ident $text:literal $class:literal $method:literal { $($field:ident: $kind:ty),* }
    )+) => {
        $(
            #[doc = concat!("The method `", $text, "`.")]
            #[derive(Debug, Clone, Default, PartialEq, Eq)]
            #[allow(clippy::struct_excessive_bools, reason = "the protocol has these fields")]
            pub struct $name {
                $(pub $field: $kind,)*
            }

            impl From<$name> for Method {
                fn from(method: $name) -> Self {
                    Self::$name(method)
                }
            }
        )+

        /// A request or a response.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Method {
            $($name($name),)+
        }

        impl Method {
            /// Returns the numbers of the class and of the method.
            pub fn numbers(&self) -> (u16, u16) {
                match self {
                    $(Self::$name(_) => ($class, $method),)+
                }
            }

            /// Returns the name for logs, like `AMQP/queue.declare`.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$name(_) => concat!("AMQP/", $text),)+
                }
            }

            pub(super) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
                match (u16::read(reader)?, u16::read(reader)?) {
                    $(($class, $method) => Ok(Self::$name($name {
                        $($field: Field::read(reader)?,)*
                    })),)+
                    (class, method) => Err(Malformed::UnknownMethod(class, method)),
                }
            }

            pub(super) fn write(&self, writer: &mut Writer<'_>) {
                let (class, method) = self.numbers();
                class.write(writer);
                method.write(writer);
                match self {
                    $(Self::$name($name { $($field),* }) => { $($field.write(writer);)* })+
                }
            }
        }
    };
}

methods! {
    ConnectionStart "connection.start" 10 10 {
        major: u8, minor: u8, server_properties: Table, mechanisms: Bytes, locales: Bytes
    }
    ConnectionStartOk "connection.start-ok" 10 11 {
        client_properties: Table, mechanism: String, response: Bytes, locale: String
    }
    ConnectionTune "connection.tune" 10 30 { channel_max: u16, frame_max: u32, heartbeat: u16 }
    ConnectionTuneOk "connection.tune-ok" 10 31 { channel_max: u16, frame_max: u32, heartbeat: u16 }
    ConnectionOpen "connection.open" 10 40 { virtual_host: String, reserved: String, insist: bool }
    ConnectionOpenOk "connection.open-ok" 10 41 { reserved: String }
    ConnectionClose "connection.close" 10 50 { code: u16, text: String, class: u16, method: u16 }
    ConnectionCloseOk "connection.close-ok" 10 51 {}
    ConnectionBlocked "connection.blocked" 10 60 { reason: String }
    ConnectionUnblocked "connection.unblocked" 10 61 {}
    ConnectionUpdateSecret "connection.update-secret" 10 70 { secret: Bytes, reason: String }
    ConnectionUpdateSecretOk "connection.update-secret-ok" 10 71 {}

    ChannelOpen "channel.open" 20 10 { reserved: String }
    ChannelOpenOk "channel.open-ok" 20 11 { reserved: Bytes }
    ChannelFlow "channel.flow" 20 20 { active: bool }
    ChannelFlowOk "channel.flow-ok" 20 21 { active: bool }
    ChannelClose "channel.close" 20 40 { code: u16, text: String, class: u16, method: u16 }
    ChannelCloseOk "channel.close-ok" 20 41 {}

    // Only AMQP 0-8 needs this pair, but some libraries still send the request.
    AccessRequest "access.request" 30 10 { realm: String, flags: u8 }
    AccessRequestOk "access.request-ok" 30 11 { ticket: u16 }

    ExchangeDeclare "exchange.declare" 40 10 {
        reserved: u16, exchange: String, kind: String, passive: bool, durable: bool,
        auto_delete: bool, internal: bool, no_wait: bool, arguments: Table
    }
    ExchangeDeclareOk "exchange.declare-ok" 40 11 {}
    ExchangeDelete "exchange.delete" 40 20 {
        reserved: u16, exchange: String, if_unused: bool, no_wait: bool
    }
    ExchangeDeleteOk "exchange.delete-ok" 40 21 {}
    ExchangeBind "exchange.bind" 40 30 {
        reserved: u16, destination: String, source: String, routing_key: String, no_wait: bool,
        arguments: Table
    }
    ExchangeBindOk "exchange.bind-ok" 40 31 {}
    ExchangeUnbind "exchange.unbind" 40 40 {
        reserved: u16, destination: String, source: String, routing_key: String, no_wait: bool,
        arguments: Table
    }
    ExchangeUnbindOk "exchange.unbind-ok" 40 51 {}

    QueueDeclare "queue.declare" 50 10 {
        reserved: u16, queue: String, passive: bool, durable: bool, exclusive: bool,
        auto_delete: bool, no_wait: bool, arguments: Table
    }
    QueueDeclareOk "queue.declare-ok" 50 11 { queue: String, messages: u32, consumers: u32 }
    QueueBind "queue.bind" 50 20 {
        reserved: u16, queue: String, exchange: String, routing_key: String, no_wait: bool,
        arguments: Table
    }
    QueueBindOk "queue.bind-ok" 50 21 {}
    QueuePurge "queue.purge" 50 30 { reserved: u16, queue: String, no_wait: bool }
    QueuePurgeOk "queue.purge-ok" 50 31 { messages: u32 }
    QueueDelete "queue.delete" 50 40 {
        reserved: u16, queue: String, if_unused: bool, if_empty: bool, no_wait: bool
    }
    QueueDeleteOk "queue.delete-ok" 50 41 { messages: u32 }
    QueueUnbind "queue.unbind" 50 50 {
        reserved: u16, queue: String, exchange: String, routing_key: String, arguments: Table
    }
    QueueUnbindOk "queue.unbind-ok" 50 51 {}

    BasicQos "basic.qos" 60 10 { prefetch_size: u32, prefetch_count: u16, global: bool }
    BasicQosOk "basic.qos-ok" 60 11 {}
    BasicConsume "basic.consume" 60 20 {
        reserved: u16, queue: String, consumer_tag: String, no_local: bool, no_ack: bool,
        exclusive: bool, no_wait: bool, arguments: Table
    }
    BasicConsumeOk "basic.consume-ok" 60 21 { consumer_tag: String }
    BasicCancel "basic.cancel" 60 30 { consumer_tag: String, no_wait: bool }
    BasicCancelOk "basic.cancel-ok" 60 31 { consumer_tag: String }
    BasicPublish "basic.publish" 60 40 {
        reserved: u16, exchange: String, routing_key: String, mandatory: bool, immediate: bool
    }
    BasicReturn "basic.return" 60 50 {
        code: u16, text: String, exchange: String, routing_key: String
    }
    BasicDeliver "basic.deliver" 60 60 {
        consumer_tag: String, delivery_tag: u64, redelivered: bool, exchange: String,
        routing_key: String
    }
    BasicGet "basic.get" 60 70 { reserved: u16, queue: String, no_ack: bool }
    BasicGetOk "basic.get-ok" 60 71 {
        delivery_tag: u64, redelivered: bool, exchange: String, routing_key: String, messages: u32
    }
    BasicGetEmpty "basic.get-empty" 60 72 { reserved: String }
    BasicAck "basic.ack" 60 80 { delivery_tag: u64, multiple: bool }
    BasicReject "basic.reject" 60 90 { delivery_tag: u64, requeue: bool }
    BasicRecoverAsync "basic.recover-async" 60 100 { requeue: bool }
    BasicRecover "basic.recover" 60 110 { requeue: bool }
    BasicRecoverOk "basic.recover-ok" 60 111 {}
    BasicNack "basic.nack" 60 120 { delivery_tag: u64, multiple: bool, requeue: bool }

    ConfirmSelect "confirm.select" 85 10 { no_wait: bool }
    ConfirmSelectOk "confirm.select-ok" 85 11 {}

    TxSelect "tx.select" 90 10 {}
    TxSelectOk "tx.select-ok" 90 11 {}
    TxCommit "tx.commit" 90 20 {}
    TxCommitOk "tx.commit-ok" 90 21 {}
    TxRollback "tx.rollback" 90 30 {}
    TxRollbackOk "tx.rollback-ok" 90 31 {}
}

impl Method {
    /// Returns true if the client has set the flag `no_wait`.
    pub fn wants_no_response(&self) -> bool {
        match self {
            Self::ExchangeDeclare(ExchangeDeclare { no_wait, .. })
            | Self::ExchangeDelete(ExchangeDelete { no_wait, .. })
            | Self::ExchangeBind(ExchangeBind { no_wait, .. })
            | Self::ExchangeUnbind(ExchangeUnbind { no_wait, .. })
            | Self::QueueDeclare(QueueDeclare { no_wait, .. })
            | Self::QueueBind(QueueBind { no_wait, .. })
            | Self::QueuePurge(QueuePurge { no_wait, .. })
            | Self::QueueDelete(QueueDelete { no_wait, .. })
            | Self::BasicConsume(BasicConsume { no_wait, .. })
            | Self::BasicCancel(BasicCancel { no_wait, .. })
            | Self::ConfirmSelect(ConfirmSelect { no_wait }) => *no_wait,
            _ => false,
        }
    }
}
