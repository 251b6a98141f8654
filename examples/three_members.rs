//! Runs a cluster of three members in one process, and stops the leader.
//!
//!     cargo run --example three_members

use std::error::Error;

use raftkv::config::Join;
use raftkv::{Config, Server};
use raftkv_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The first member bootstraps a cluster, and the others join it. So no port is chosen in advance.
    let first = Server::start(Config::temporary()).await?;
    let join = Join::Through(vec![first.addresses().peer_url.clone()]);
    let mut members = vec![first];
    for _ in 0..2 {
        members.push(Server::start(Config { join: join.clone(), ..Config::temporary() }).await?);
    }

    let mut urls = Vec::new();
    for member in &members {
        member.ready().await?;
        println!("member {} is ready at {}", member.id(), member.addresses().client_url);
        urls.push(member.addresses().client_url.as_str());
    }
    let client = Client::new(&urls.join(","))?;
    client.put("greeting", "hello").await?;

    let is_leader = |member: &Server| member.leader() == Some(member.id());
    let leader = members.remove(members.iter().position(is_leader).ok_or("there is no leader")?);
    println!("stopping member {}, the leader", leader.id());
    leader.shutdown().await?;

    // The client fails over to one of the other two, which are still a quorum.
    let greeting = client.get("greeting").await?.ok_or("the key is missing")?;
    println!("greeting is still {}", String::from_utf8_lossy(&greeting.value));
    println!("member {} leads now", members.iter().find_map(Server::leader).ok_or("there is no leader")?);

    for member in members {
        member.shutdown().await?;
    }
    Ok(())
}
