//! The floor of a request: a bare hyper server. It responds to each PUT with 204 and to each GET
//! with 128 bytes, and stores nothing. It accepts connections as `raftkv-net` does.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

const VALUE: &[u8] = &[b'v'; 128];

/// Serves until the process ends.
#[tokio::main]
pub async fn serve(address: &str) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address).await?;
    let mut http = http1::Builder::new();
    http.half_close(true).header_read_timeout(None);
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let connection = http.serve_connection(TokioIo::new(stream), service_fn(respond));
        tokio::spawn(async move {
            // The load generator counts the requests that a broken connection cuts short.
            connection.await.ok();
        });
    }
}

async fn respond(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let mut response = Response::new(Full::default());
    if request.method() == Method::PUT {
        let is_complete = request.into_body().collect().await.is_ok();
        *response.status_mut() = if is_complete { StatusCode::NO_CONTENT } else { StatusCode::BAD_REQUEST };
    } else {
        *response.body_mut() = Full::from(Bytes::from_static(VALUE));
    }
    Ok(response)
}
