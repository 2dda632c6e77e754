//! Processes the records of a queue. Start it several times to share the work.

use quipu::client::{Client, ClientConfig, Error, Record, WorkerConfig};

async fn charge(order: &Record) -> Result<(), std::io::Error> {
    println!("{:?}", order.value);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::new(ClientConfig::new(["127.0.0.1:7401"]))?;
    let worker = client.worker(WorkerConfig::new("billing"));
    let mut interrupted = tokio::spawn(tokio::signal::ctrl_c());
    loop {
        let job = tokio::select! {
            job = worker.next() => job?,
            // Sends the last acknowledgements, and returns the records that were leased ahead.
            _ = &mut interrupted => return worker.close().await,
        };
        // A failed order comes again after a delay.
        worker.process(&job, charge(&job.record)).await;
    }
}
