//! Steps a call by hand. No attempt is polled, so none connects.

use hyper::Method;

use super::*;

fn client() -> Client {
    Client::new("127.0.0.1:1,127.0.0.1:2").unwrap()
}

/// The first member could still accept the connection, and get a second copy.
#[tokio::test]
async fn user_change_moves_only_without_its_attempt() {
    let (client, request) = (client(), ClientRequest::new(Method::DELETE, "/v1/users/ann").without_idempotency_key());
    let mut call = Call::new(&client, &request, Instant::now() + Duration::from_secs(3600));
    call.start(0).unwrap();
    call.move_to(1);
    assert!(matches!(call.next, Next::Start { member: 1, .. }) && !call.has_open_attempt());
}

#[tokio::test]
async fn no_attempt_starts_just_before_the_deadline() {
    let (client, request) = (client(), ClientRequest::new(Method::DELETE, "/v1/kv/k"));
    let mut call = Call::new(&client, &request, Instant::now() + Duration::from_secs(3600));
    call.schedule(1, call.deadline - Duration::from_millis(1));
    assert!(matches!(call.next, Next::Never));
}
