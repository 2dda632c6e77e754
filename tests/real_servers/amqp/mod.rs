//! Clients of RabbitMQ, which speak AMQP 0-9-1.

mod access;
mod applications;
