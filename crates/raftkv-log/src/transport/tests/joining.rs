//! Tests of joiners, which ask a member for the cluster and its members.

use super::*;

/// Asks `node` as joiner 4. The node gives this answer, or none.
async fn ask(node: &mut Node, answer: Option<Introduction>) -> Result<Bytes, IntroduceError> {
    let (url, own_url) = (node.url.clone(), dead_url().await);
    let urls = vec![own_url.clone()];
    let asked = tokio::spawn(async move { introduce(4, &urls, 1, &url).await });
    let wanted = |event| match event {
        Event::Introduce { join_request, command_format: 1, reply } => Some((join_request, reply)),
        _ => None,
    };
    let (join_request, reply) = node.event("a joiner", wanted).await;
    assert_eq!(join_request, member(4, &own_url));
    match answer {
        Some(answer) => reply.send(answer).unwrap(),
        None => drop(reply),
    }
    asked.await.unwrap()
}

#[tokio::test]
async fn joiner_receives_the_cluster_or_the_reason() {
    let mut one = Node::alone(1).await;
    let body = Bytes::from_static(b"{\"cluster\":\"00c0ffee\"}");
    assert_eq!(ask(&mut one, Some(Introduction::Member { body: body.clone() })).await, Ok(body));
    let reason = "member 4 is not in the log: add it first";
    assert_eq!(
        ask(&mut one, Some(Introduction::NotAMember(reason.to_owned()))).await,
        Err(IntroduceError::NotAMember(reason.to_owned()))
    );
    assert_eq!(one.refused_total("not-a-member"), 1);
    assert_eq!(ask(&mut one, Some(Introduction::Removed)).await, Err(IntroduceError::Removed));
    assert!(one.transport.status().is_empty(), "a joiner does not become a peer");
    assert!(one.checked_peers.lock().unwrap().is_empty());
}

#[tokio::test]
async fn joiner_without_a_usable_answer_can_ask_another() {
    let mut one = Node::alone(1).await;
    let huge = Introduction::Member { body: vec![b' '; (1 << 20) + 1].into() };
    for answer in [None, Some(huge)] {
        let error = ask(&mut one, answer).await.unwrap_err();
        assert!(matches!(&error, IntroduceError::Unreachable(text) if text.contains(&one.url.to_string())), "{error}");
    }
    // A 403 from a server that is not a member does not count as the cluster's answer.
    let (listener, other_server) = listen().await;
    let serving = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.ok();
    });
    let asked = introduce(4, &[], 1, &other_server).await;
    assert!(matches!(asked, Err(IntroduceError::Unreachable(_))), "{asked:?}");
    serving.await.unwrap();
    let dead = dead_url().await;
    let error = introduce(4, &[], 1, &dead).await.unwrap_err();
    assert!(matches!(&error, IntroduceError::Unreachable(text) if text.contains(&dead.to_string())), "{error}");
}

#[tokio::test]
async fn introduction_with_invalid_version_id_or_urls_fails() {
    let mut one = Node::alone(1).await;
    for (query, version, urls, status, token) in [
        ("?id=4", "0", "http://a:1", 412, "version"),
        ("?id=4", "2", "http://a:1", 412, "version"),
        ("?id=4", "", "http://a:1", 400, "malformed"),
        ("?id=4", "1", "http://a:1/", 400, "malformed"),
        ("?id=0", "1", "http://a:1", 400, "malformed"),
        ("?id=+4", "1", "http://a:1", 400, "malformed"),
        ("?member=4", "1", "http://a:1", 400, "malformed"),
        ("", "1", "http://a:1", 400, "malformed"),
    ] {
        let request = Request::get(format!("{INTRODUCE}{query}"))
            .header("host", "raft")
            .header("x-raft-version", version)
            .header("x-raft-peer-urls", urls)
            .body(Full::default())
            .unwrap();
        let response = call(&one.url, request).await;
        assert_eq!(
            (response.status().as_u16(), rejection(response.headers())),
            (status, token),
            "{query} {version} {urls}"
        );
    }
    assert!(one.has_no_event(), "the node receives no event");
}
