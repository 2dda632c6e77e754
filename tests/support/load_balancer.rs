//! A load balancer for TCP connections.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

/// Sends one connection after the other to each node that accepts it.
pub async fn balance(listener: TcpListener, nodes: Arc<Mutex<Vec<SocketAddr>>>) {
    loop {
        let (mut client, _) = listener.accept().await.unwrap();
        let count = nodes.lock().unwrap().len();
        for _ in 0..count {
            let node = nodes.lock().unwrap()[0];
            nodes.lock().unwrap().rotate_left(1);
            if let Ok(mut server) = TcpStream::connect(node).await {
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
                break;
            }
        }
    }
}
