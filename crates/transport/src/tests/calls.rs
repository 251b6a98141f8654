//! Tests of calls, such as the membership changes that a follower forwards to the leader.

use super::*;

/// A leader that rejects this member has not accepted the call either.
#[tokio::test]
async fn call_from_a_rejected_member_is_not_sent() {
    let one = Node::alone(1);
    let two = Node::alone(2);
    two.peer_checks.lock().unwrap().insert(1, Err(PeerRejection::NotAMember));
    one.set_peers(vec![member(2, &two.url)]);
    let outcome = one.transport.call(MemberId(2), Bytes::new()).await;
    assert!(matches!(outcome, Err(ForwardError::NotSent(_))), "{outcome:?}");
}

/// The leader stops after it has received a membership change. The outcome is unknown, because the
/// leader may have appended the change.
#[tokio::test]
async fn call_without_a_response_is_unknown() {
    let (one, mut two) = pair().await;
    let asked = tokio::spawn(one.transport.call(MemberId(2), Bytes::new()));
    let wanted = |event| if let PeerEvent::Call { reply, .. } = event { Some(reply) } else { None };
    let _reply = two.event("a call", wanted).await;
    two.transport.close().await;
    assert!(matches!(asked.await.unwrap(), Err(ForwardError::Unknown(_))));
}

#[tokio::test]
async fn membership_change_returns_the_leaders_response() {
    let (one, mut two) = pair().await;
    let change = Bytes::from_static(b"{\"remove\":3}");
    let asked = tokio::spawn(one.transport.call(MemberId(2), change.clone()));
    let wanted = |event| match event {
        PeerEvent::Call { body, reply } => Some((body, reply)),
        _ => None,
    };
    let (body, reply) = two.event("a membership change", wanted).await;
    assert_eq!(body, change);
    let response = Bytes::from_static(b"{\"rejected\":\"unknown member\"}");
    reply.send(response.clone()).unwrap();
    assert_eq!(asked.await.unwrap(), Ok(response));
    // The leader accepts the change and drops the reply, or sends a response that is too large.
    for response in [None, Some(vec![0; CALL_BYTES_MAX + 1])] {
        let asked = tokio::spawn(one.transport.call(MemberId(2), change.clone()));
        let (_, reply) = two.event("a membership change", wanted).await;
        if let Some(response) = response {
            reply.send(response.into()).unwrap();
        } else {
            drop(reply);
        }
        assert!(matches!(asked.await.unwrap(), Err(ForwardError::Unknown(_))));
    }
}

#[tokio::test]
async fn membership_change_too_large_or_undeliverable_fails() {
    let (one, two) = pair().await;
    one.set_peers(vec![member(2, &two.url), member(3, &dead_url())]);
    for (leader, bytes) in [(2, CALL_BYTES_MAX + 1), (3, 1), (4, 1)] {
        let outcome = one.transport.call(MemberId(leader), vec![0; bytes].into()).await;
        assert!(matches!(outcome, Err(ForwardError::NotSent(_))), "leader {leader}: {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn call_behind_too_many_others_is_not_sent() {
    let one = Node::alone(1);
    one.set_peers(vec![member(2, &dead_url())]);
    let peer = one.transport.supervisor.peer(MemberId(2)).unwrap();
    let _others = peer.calling.try_acquire_many(peer.calling.available_permits() as u32).unwrap();
    let outcome = one.transport.call(MemberId(2), Bytes::new()).await;
    assert!(matches!(&outcome, Err(ForwardError::NotSent(why)) if why.contains("too many")), "{outcome:?}");
}

#[tokio::test]
async fn restart_of_the_peer_ends_call_and_stream() {
    let (mut one, mut two) = pair().await;
    let asked = tokio::spawn(one.transport.call(MemberId(2), Bytes::new()));
    let wanted = |event| if let PeerEvent::Call { reply, .. } = event { Some(reply) } else { None };
    let _reply = two.event("a call", wanted).await;
    announce_restart(2, &one);
    assert_eq!(asked.await.unwrap(), Err(ForwardError::Unknown("the peer has restarted".to_owned())));
    one.unreachable(2).await;
}

#[tokio::test]
async fn profile_is_sent_only_until_the_stream_opens() {
    let (one, two) = pair().await;
    let peer = one.transport.supervisor.peer(MemberId(2)).unwrap();
    let request = |path| {
        let mut request = identity(1, &one.url).request(Method::GET, path, MemberId(2), Bytes::new());
        peer.adapt_request(request.headers_mut());
        request
    };
    let has_profile = |headers: &HeaderMap| headers.contains_key("x-raft-profile");
    assert!(!has_profile(request(PING).headers()));
    assert!(!has_profile(call(&two.url, request(PING)).await.headers()));

    // The peer has restarted, and this member has not noticed yet.
    let restarted = Node::alone(2);
    let response = call(&restarted.url, request(STREAM)).await;
    assert_eq!((rejection(response.headers()), has_profile(response.headers())), ("busy", true));
    assert!(restarted.checked_peers.lock().unwrap().is_empty(), "the node must not record an empty profile");

    peer.set_route(None);
    assert!(has_profile(request(PING).headers()));
}
