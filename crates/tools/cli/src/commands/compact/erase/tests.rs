//! An erasure reports success only if each member of this cluster has erased its files. The members
//! are fakes, because a real one may take a minute.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use raftkv::{Config, Server};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::*;

const CLUSTER_ID: &str = "0000000000000007";

/// A member that responds to each path with a fixed body, and denies requests for other paths.
struct FakeMember {
    /// Its entry in the member list.
    listed: Member,
    bodies: Arc<Mutex<BTreeMap<&'static str, Value>>>,
}

impl FakeMember {
    fn set(&self, path: &'static str, body: Value) {
        self.bodies.lock().unwrap().insert(path, body);
    }

    fn set_node_status(&self, field: &str, value: Value) {
        self.bodies.lock().unwrap().get_mut("/status").unwrap()[field] = value;
    }

    async fn serve(listener: TcpListener, bodies: Arc<Mutex<BTreeMap<&'static str, Value>>>) {
        while let Ok((stream, _)) = listener.accept().await {
            let bodies = bodies.clone();
            let respond = move |request: Request<Incoming>| {
                let body = bodies.lock().unwrap().get(request.uri().path()).map(Value::to_string);
                let status = if body.is_some() { StatusCode::OK } else { StatusCode::FORBIDDEN };
                let response = Response::builder().status(status).body(Full::<Bytes>::from(body.unwrap_or_default()));
                async { Ok::<_, Infallible>(response.unwrap()) }
            };
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond)));
        }
    }
}

/// Starts members 1 and 2, which are healthy and erase everything.
async fn cluster() -> [FakeMember; 2] {
    // A real member provides the fields that these tests do not care about.
    let server = Server::start(Config::temporary()).await.unwrap();
    server.ready().await.unwrap();
    let client = Client::new(&server.addresses().client_url).unwrap();
    let (status, listed) = (client.status().await.unwrap(), client.members().await.unwrap().remove(0));
    let verdict = client.verdict().await.unwrap();

    let start = async |id: u64| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client_urls = vec![format!("http://{}", listener.local_addr().unwrap())];
        let listed = Member { id: MemberId(id), client_urls, ..listed.clone() };
        let member = FakeMember { listed, bodies: Arc::default() };
        member.set("/status", json!(status));
        member.set_node_status("id", json!(id));
        member.set_node_status("cluster_id", json!(CLUSTER_ID));
        member.set("/v1/verdict", json!(verdict));
        member.set("/v1/erase", json!({ "member": id, "remaining": [] }));
        tokio::spawn(FakeMember::serve(listener, member.bodies.clone()));
        member
    };
    let members = [start(1).await, start(2).await];
    members[0].set("/v1/members", json!({ "members": [members[0].listed, members[1].listed] }));
    members
}

/// Erases the files of a cluster that has these members at first. Returns the error message.
async fn erase(members: &[&FakeMember]) -> Result<(), String> {
    let client = Client::new(&members[0].listed.client_urls[0]).unwrap();
    let mut erasure = Erasure { cluster_id: CLUSTER_ID.to_owned(), ..Erasure::default() };
    erasure.add(&client, &Vec::from_iter(members.iter().map(|member| member.listed.clone()))).await;
    erasure.run(&client, "now").await.map_err(|error| error.to_string())
}

#[track_caller]
fn assert_fails(result: Result<(), String>, why: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(why)), "{result:?}");
}

#[tokio::test]
async fn member_that_joins_meanwhile_is_erased_too() {
    let [one, two] = cluster().await;
    assert_eq!(erase(&[&one]).await, Ok(()));
    two.set("/v1/erase", json!({ "member": 2, "remaining": ["its disk lacks 1 MiB"] }));
    assert_fails(erase(&[&one]).await, "member 2 is not erased: its disk lacks 1 MiB");
}

#[tokio::test]
async fn failed_request_makes_the_erasure_incomplete() {
    let [one, two] = cluster().await;
    two.bodies.lock().unwrap().remove("/v1/erase");
    assert_fails(erase(&[&one, &two]).await, "member 2 is not erased");
}

/// The URL of member 2 leads to a load balancer, which may pass any request to member 1.
#[tokio::test]
async fn response_of_another_member_does_not_count() {
    let [one, two] = cluster().await;
    two.set("/v1/erase", json!({ "member": 1, "remaining": [] }));
    assert_fails(erase(&[&one, &two]).await, "a load balancer chose member 1");
    two.set_node_status("id", json!(1));
    assert_fails(erase(&[&one, &two]).await, "leads to member 1");
}

/// Member 2 of another cluster has taken over the address.
#[tokio::test]
async fn member_of_another_cluster_is_not_erased() {
    let [one, two] = cluster().await;
    two.set_node_status("cluster_id", json!("0000000000000008"));
    assert_fails(erase(&[&one, &two]).await, "does not belong to this cluster");
}

#[tokio::test]
async fn each_unreachable_member_has_its_own_reason() {
    let members = cluster().await;
    let urls = members.each_ref().map(|member| member.listed.client_urls[0].clone());
    let listed = members.each_ref().map(|member| member.listed.clone());
    members.iter().for_each(|member| member.bodies.lock().unwrap().clear());
    let client = Client::new(&urls.join(",")).unwrap();
    let error = reach(&client, &listed[0], &listed, CLUSTER_ID).await.err().unwrap();
    assert_eq!(error.matches("; ").count(), 1, "one reason, and then the advice: {error}");
}

#[tokio::test]
async fn member_that_cannot_catch_up_fails_its_check() {
    let [one, mut two] = cluster().await;
    two.listed.health = Some("full_disk".to_owned());
    assert_eq!(erase(&[&one, &two]).await, Ok(()));
    two.listed.health = Some("hung_disk".to_owned());
    assert_fails(erase(&[&one, &two]).await, "member 2 cannot catch up");
}
