//! The Rust fixture of `docs/recipes.md`.

use raftkv::{Config, Server};
use raftkv_client::Client;

/// Starts a member, which stops when the `Server` is dropped.
async fn start_raftkv() -> (Server, Client) {
    let server = Server::start(Config::temporary()).await.unwrap();
    server.ready().await.unwrap();
    let client = Client::new(&server.addresses().client_url).unwrap();
    (server, client)
}

#[tokio::test]
async fn greeting_is_stored() {
    let (_server, client) = start_raftkv().await;
    client.put("greeting", "hello").await.unwrap();
    assert_eq!(client.get("greeting").await.unwrap().unwrap().value, "hello");
}
