//! Requests that a browser sends for web pages. `raftkv_front_end::http::origin` has the rules.

use raftkv_front_end::http::origin::Origin;

use super::*;

/// Returns a request with a body of one byte and these headers, one per line.
fn request_with(method: &str, target: &str, headers: &str) -> String {
    let headers = headers.replace('\n', "\r\n");
    format!("{method} {target} HTTP/1.1\r\n{headers}\r\ncontent-length: 1\r\n\r\nv")
}

async fn allowing(origin: &str) -> Server {
    let origins = OriginPolicy::new(vec![Origin::parse(origin).unwrap()], Vec::new());
    Server::with_origins(Limits::default(), origins).await
}

/// A new member receives all data. Without these rules, any web page could add one.
#[tokio::test]
async fn foreign_page_cannot_change_members_or_keys() {
    let server = Server::start().await;
    assert_eq!(server.ask(put("k", "kept")).await.status, 204);
    let mut client = server.client().await;
    for (method, target) in [("POST", "/5"), ("PUT", "/k"), ("DELETE", "/5"), ("GET", "/k"), ("GET", "/status")] {
        for headers in [
            "host: localhost:9121\norigin: http://evil.example\ncontent-type: text/plain",
            "host: localhost:9121\norigin: null",
            "host: localhost:9121\nsec-fetch-site: cross-site",
        ] {
            let response = client.ask(request_with(method, target, headers)).await;
            response.rejects(403, "not applied: ");
            assert_eq!(response.header("access-control-allow-origin"), None);
        }
        let rebound = client.ask(request_with(method, target, "host: evil.example:9121")).await;
        rebound.rejects(421, "'evil.example' is not a name of this server");
        rebound.rejects(421, "--allow-origin http://evil.example:9121");
    }
    assert_eq!(client.ask(get("k")).await.text(), "kept");
}

#[tokio::test]
async fn foreign_page_gets_a_json_error_under_v1() {
    let server = Server::start().await;
    let response = server.ask(request_with("PUT", "/v1/kv/k", "host: localhost:9121\norigin: null")).await;
    assert_eq!((response.status, response.header("content-type")), (403, Some("application/problem+json")));
    assert!(response.text().contains(r#""outcome":"not_applied""#), "{}", response.text());
}

#[tokio::test]
async fn own_page_is_served() {
    let server = Server::start().await;
    let headers = "host: localhost:9121\norigin: http://localhost:9121\nsec-fetch-site: same-origin";
    assert_eq!(server.ask(request_with("PUT", "/k", headers)).await.status, 204);
}

/// A browser sends a preflight request before a cross-origin PUT. The page sees the response only
/// if that names its origin.
#[tokio::test]
async fn allowed_page_can_write_and_read() {
    let server = allowing("https://kv.example").await;
    let page = "host: localhost:9121\norigin: https://kv.example\nsec-fetch-site: cross-site";
    let asked = server.ask(request_with("OPTIONS", "/k", &format!("{page}\naccess-control-request-method: PUT"))).await;
    assert_eq!((asked.status, asked.header("access-control-allow-methods")), (204, Some("*")));
    for (method, status) in [("PUT", 204), ("GET", 200)] {
        let response = server.ask(request_with(method, "/k", page)).await;
        assert_eq!(
            (response.status, response.header("access-control-allow-origin")),
            (status, Some("https://kv.example"))
        );
        assert_eq!(response.header("access-control-expose-headers"), Some("*"));
    }
    server
        .ask(request_with("PUT", "/k", &page.replace("kv.", "other.")))
        .await
        .rejects(403, "--allow-origin https://other.example");
}

#[tokio::test]
async fn reverse_proxy_is_served_by_allowed_name() {
    let server = allowing("https://kv.example").await;
    for headers in ["host: kv.example", "host: kv.example\norigin: https://kv.example\nsec-fetch-site: same-origin"] {
        assert_eq!(server.ask(request_with("PUT", "/k", headers)).await.status, 204, "{headers}");
    }
    server.ask(request_with("PUT", "/k", "host: other.example")).await.rejects(421, "--allow-origin");
}

/// A proxy or a service discovery may call the member by any name.
#[tokio::test]
async fn unknown_host_gets_only_probes_and_gateway() {
    let server = Server::start().await;
    let (library, page) = ("host: etcd.example", "host: etcd.example\norigin: http://etcd.example");
    for (method, target, headers, status) in [
        ("POST", "/v3/maintenance/status", library, 200),
        ("POST", "/v3/maintenance/status", page, 421),
        ("POST", "/v3/maintenance/status", "host: etcd.example\norigin: null", 403),
        ("GET", "/version", library, 200),
        ("GET", "/health", library, 200),
        ("GET", "/livez", library, 200),
        ("GET", "/readyz", library, 200),
        // A page sends no `Origin` with a GET to its own host.
        ("GET", "/v3/kv/range", library, 421),
        ("GET", "/version/k", library, 421),
        ("GET", "/v1/kv/k", library, 421),
        ("GET", "/metrics", library, 421),
        ("POST", "/v1/txn", library, 421),
    ] {
        let request = format!("{method} {target} HTTP/1.1\n{headers}\n\n").replace('\n', "\r\n");
        assert_eq!(server.ask(request).await.status, status, "{method} {target} {headers}");
    }
}
