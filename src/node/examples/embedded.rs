//! Runs a durable queue inside this process: starts a node, sends a job, works on it, and stops.

use std::time::Duration;

use quipu::client::{
    Client, ClientConfig, Error, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord, WorkerConfig,
};
use quipu::config::ServerConfig;
use quipu::proto::v1::{CreateGroupRequest, GroupMode};
use quipu::server::Server;

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let any_port = "127.0.0.1:0";
    let config = ServerConfig {
        data_dir: "shop-data".into(),
        listen: any_port.parse()?,
        advertise: any_port.into(),
        peer_listen: any_port.parse()?,
        peer_advertise: any_port.into(),
        http_listen: None,
        ..ServerConfig::default()
    };
    let server = Server::start(config).await?;
    server.wait_until_ready().await;
    let client = Client::new(ClientConfig::new([server.addresses().clients.to_string()]))?;

    let topic = NewTopic::new("emails").config("retention", "consumed");
    unless_it_exists(client.create_topic(topic).await)?;
    let queue = CreateGroupRequest {
        name: "emails".into(),
        topics: vec!["emails".into()],
        mode: GroupMode::Queue.into(),
        start: Some(OffsetSpec::Earliest.into()),
        ..Default::default()
    };
    unless_it_exists(client.create_group(queue).await)?;

    let producer = client.producer(ProducerConfig::new("emails")).await?;
    let email = ProducerRecord { value: Some(b"welcome, alice"), ..Default::default() };
    producer.send(&email).await?.await?;
    producer.close(Duration::from_secs(10)).await?;

    let worker = client.worker(WorkerConfig::new("emails"));
    let job = worker.next().await?;
    let send = async {
        println!("sent email {}: {:?}", job.record.offset, job.record.value);
        Ok::<(), std::io::Error>(())
    };
    worker.process(&job, send).await;
    worker.close().await?;

    server.stop().await;
    Ok(())
}

/// Topics and queues survive a restart, so only the first run creates them.
fn unless_it_exists<T>(created: Result<T, Error>) -> Result<(), Error> {
    match created {
        Ok(_) | Err(Error::AlreadyExists(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
