//! Tests of joining members, which ask a member for the cluster and its members.

use super::*;

/// Requests an introduction for member 4. The node sends this response, if any.
async fn ask(node: &mut Node, response: Option<Introduction>) -> Result<Bytes, IntroduceError> {
    let (url, own_url) = (node.url.clone(), dead_url());
    let urls = vec![own_url.clone()];
    let asked = tokio::spawn(async move { introduce(4, &urls, 1, &url).await });
    let wanted = |event| match event {
        Event::Introduce { member, command_format: 1, reply } => Some((member, reply)),
        _ => None,
    };
    let (join_request, reply) = node.event("a joining member", wanted).await;
    assert_eq!(join_request, member(4, &own_url));
    match response {
        Some(response) => reply.send(response).unwrap(),
        None => drop(reply),
    }
    asked.await.unwrap()
}

#[tokio::test]
async fn introduction_returns_the_cluster_or_the_reason() {
    let mut one = Node::alone(1);
    let body = Bytes::from_static(b"{\"cluster\":\"00c0ffee\"}");
    assert_eq!(ask(&mut one, Some(Introduction::Member { body: body.clone() })).await, Ok(body));
    let reason = "member 4 is not in the log: add it first";
    assert_eq!(
        ask(&mut one, Some(Introduction::NotAMember(reason.to_owned()))).await,
        Err(IntroduceError::NotAMember(reason.to_owned()))
    );
    assert_eq!(one.rejected_total("not-a-member"), 1);
    assert_eq!(ask(&mut one, Some(Introduction::Removed)).await, Err(IntroduceError::Removed));
    assert!(one.transport.status().is_empty(), "a joining member does not become a peer");
    assert!(one.checked_peers.lock().unwrap().is_empty());
}

#[tokio::test]
async fn unusable_introduction_counts_as_unreachable() {
    let mut one = Node::alone(1);
    let huge = Introduction::Member { body: vec![b' '; (1 << 20) + 1].into() };
    for response in [None, Some(huge)] {
        let error = ask(&mut one, response).await.unwrap_err();
        assert!(matches!(&error, IntroduceError::Unreachable(text) if text.contains(&one.url.to_string())), "{error}");
    }
    // A 403 from a server that is not a member does not count as the cluster's response.
    let (listener, other_server) = listen();
    let serving = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.ok();
    });
    let asked = introduce(4, &[], 1, &other_server).await;
    assert!(matches!(asked, Err(IntroduceError::Unreachable(_))), "{asked:?}");
    serving.await.unwrap();
    let dead = dead_url();
    let error = introduce(4, &[], 1, &dead).await.unwrap_err();
    assert!(matches!(&error, IntroduceError::Unreachable(text) if text.contains(&dead.to_string())), "{error}");
}

#[tokio::test]
async fn introduction_with_invalid_version_id_or_urls_fails() {
    let mut one = Node::alone(1);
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
