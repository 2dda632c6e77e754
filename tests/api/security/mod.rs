//! Permissions, logins and TLS in each protocol.

mod access;
mod amqp;
mod certificates;
mod kafka;
mod renewal;
mod stranger;
mod tls;
mod tls_changes;
