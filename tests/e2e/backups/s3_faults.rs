//! Tests commands against a small S3 server that fails in ways that SeaweedFS does not.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, KillOnDrop, free_port, raftkv};
use crate::shell::Shell;

/// Takes a request's method and target, and may return a status and a body in place of the server.
type Fault = Box<dyn FnMut(&str) -> Option<(u16, String)> + Send>;

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    /// The parts of the open upload.
    upload: Option<BTreeMap<String, Vec<u8>>>,
    fault: Option<Fault>,
    conditions: Conditions,
}

/// How the server treats a request with `If-None-Match: *`.
#[derive(Default, Clone, Copy)]
enum Conditions {
    #[default]
    Honored,
    Unsupported,
    /// The server fails in a way that says nothing about its support.
    Denied,
    /// Another client has just created the object.
    LostRace,
    /// The object is written, but the client gets an error.
    LostResponse,
}

struct S3 {
    url: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl S3 {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let s3 = S3 { url: format!("http://{}", listener.local_addr().unwrap()), bucket: Arc::default() };
        let bucket = s3.bucket.clone();
        // The client may be killed.
        thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(serve(&client, &bucket))));
        s3
    }

    fn variables(&self) -> [(&'static str, &str); 4] {
        [
            ("AWS_ENDPOINT_URL", &self.url),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "key"),
            ("NO_PROXY", "*"),
        ]
    }

    fn shell(&self, cluster: &Cluster) -> Shell {
        self.variables().into_iter().fold(Shell::new(cluster), |shell, (name, value)| shell.with(name, value))
    }

    /// Gives this response to the next `count` requests that contain `pattern`.
    fn fail(&self, pattern: &'static str, mut count: u32, status: u16, body: &str) {
        let response = (status, body.to_owned());
        self.bucket.lock().unwrap().fault = Some(Box::new(move |request| {
            count = request.contains(pattern).then(|| count.checked_sub(1))??;
            Some(response.clone())
        }));
    }

    fn objects(&self) -> BTreeMap<String, Vec<u8>> {
        self.bucket.lock().unwrap().objects.clone()
    }
}

fn serve(mut client: &TcpStream, bucket: &Mutex<Bucket>) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let head = Vec::from_iter(reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
    let Some((request, _)) = head.first().and_then(|line| line.rsplit_once(' ')) else { return Ok(()) };
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;

    let (status, body) = if head.iter().any(|line| line == "if-none-match: *") {
        bucket.lock().unwrap().respond_if_absent(request, body)
    } else {
        bucket.lock().unwrap().respond(request, body)
    };
    write!(client, "HTTP/1.1 {status} -\r\nconnection: close\r\netag: 1\r\ncontent-length: {}\r\n\r\n", body.len())?;
    if request.starts_with("HEAD") { Ok(()) } else { client.write_all(&body) }
}

impl Bucket {
    fn respond_if_absent(&mut self, request: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        let key = request.split_once(" /bucket").unwrap().1.split('?').next().unwrap();
        match self.conditions {
            Conditions::Honored => {}
            Conditions::Unsupported => return (501, error("NotImplemented").into()),
            Conditions::Denied => return (403, error("AccessDenied").into()),
            Conditions::LostRace => drop(self.objects.insert(key.to_owned(), b"other".into())),
            Conditions::LostResponse => {
                self.conditions = Conditions::Honored;
                self.respond(request, body);
                return (500, error("InternalError").into());
            }
        }
        if self.objects.contains_key(key) {
            (412, error("PreconditionFailed").into())
        } else {
            self.respond(request, body)
        }
    }

    fn respond(&mut self, request: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        if let Some((status, body)) = self.fault.as_mut().and_then(|fault| fault(request)) {
            return (status, body.into());
        }
        let (method, target) = request.split_once(" /bucket").unwrap();
        let (key, query) = target.split_once('?').unwrap_or((target, ""));
        let mut response = "";
        match (method, query) {
            ("GET" | "HEAD", "") => {
                return self.objects.get(key).map_or((404, error("NoSuchKey").into()), |object| (200, object.clone()));
            }
            ("GET", _) => response = "<ListBucketResult></ListBucketResult>",
            ("PUT", "") => drop(self.objects.insert(key.to_owned(), body)),
            ("PUT", part) => drop(self.upload.as_mut().unwrap().insert(part.to_owned(), body)),
            ("DELETE", "") => drop(self.objects.remove(key)),
            ("DELETE", _) => self.upload = None,
            ("POST", "uploads" | "uploads=") => {
                self.upload = Some(BTreeMap::new());
                response = "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
            }
            ("POST", _) => {
                self.objects.insert(key.to_owned(), Vec::from_iter(self.upload.take().unwrap().into_values()).concat());
                response = "<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>";
            }
            _ => panic!("unexpected request {request}"),
        }
        (200, response.into())
    }
}

/// S3 repeats the session token in some errors.
fn error(code: &str) -> String {
    format!("<?xml version='1.0'?>\n<Error><Code>{code}</Code><Token>hunter2</Token></Error>")
}

/// Starts a member whose backup has two parts.
fn large_cluster() -> Cluster {
    let cluster = Cluster::start(1);
    (0..6).for_each(|key| cluster.nodes[0].must_put(&format!("key-{key}"), vec![key; 1 << 20]));
    cluster
}

#[test]
fn overwrite_saves_the_new_backup_or_keeps_the_old() {
    let (s3, cluster) = (S3::start(), Cluster::start(1));
    let shell = s3.shell(&cluster);
    shell.must_run("backup s3://bucket/nightly");
    let old = s3.objects();
    cluster.nodes[0].must_put("key", "value");
    for (request, status, body, message) in [
        ("GET /bucket/nightly.", 200, "other bytes".to_owned(), "cannot verify"),
        ("PUT /bucket/nightly", 403, error("AccessDenied"), "AccessDenied"),
    ] {
        s3.fail(request, 1, status, &body);
        assert!(!shell.must_fail("backup s3://bucket/nightly --force", 3, &[message]).contains("hunter2"));
        assert_eq!(s3.objects(), old, "{request}");
    }

    shell.must_run("backup s3://bucket/nightly --force");
    assert_eq!(s3.objects().len(), 1);
    assert_eq!(shell.must_run("get key --from s3://bucket/nightly"), "value");

    // The server acknowledges the last upload, but keeps the old object.
    cluster.nodes[0].must_put("key", "newer");
    s3.bucket.lock().unwrap().fault =
        Some(Box::new(|request| (request == "PUT /bucket/nightly").then(|| (200, String::new()))));
    shell.must_fail("backup s3://bucket/nightly --force", 4, &["cannot verify", "intact in s3://bucket/nightly."]);
    assert_eq!(s3.objects().len(), 2);
}

#[test]
fn failed_read_back_never_deletes_the_named_object() {
    let (s3, cluster) = (S3::start(), Cluster::start(1));
    let shell = s3.shell(&cluster);
    s3.bucket.lock().unwrap().fault =
        Some(Box::new(|request| (request == "GET /bucket/nightly").then(|| (403, error("AccessDenied")))));
    shell.must_fail("backup s3://bucket/nightly", 4, &["AccessDenied", "may exist unverified"]);
    assert!(s3.objects().contains_key("/nightly"));

    shell.must_fail("backup s3://bucket/nightly --force", 4, &["may have been replaced", "AccessDenied"]);
    let trial = s3.objects().into_keys().find(|key| key.ends_with(".new")).unwrap();
    shell.must_run(&format!("inspect s3://bucket{trial}"));
}

#[test]
fn upload_outlasts_transient_errors() {
    let (s3, cluster) = (S3::start(), large_cluster());
    let shell = s3.shell(&cluster);
    let failures =
        [(200, error("ServiceUnavailable")), (200, "<?xml version='1.0'?> ".into()), (409, error("OperationAborted"))];
    for (nth, (status, body)) in failures.iter().enumerate() {
        s3.fail("?uploadId", 1, *status, body);
        let (code, _, notes) = shell.run(&format!("backup s3://bucket/{nth}"));
        assert!(code == Some(0) && notes.contains("retrying") && !notes.contains("hunter2"), "{body}: {notes}");
    }
    assert_eq!(s3.objects().len(), failures.len());
}

#[test]
fn interrupted_upload_is_aborted() {
    let (s3, cluster) = (S3::start(), large_cluster());
    let (attempts, attempted) = mpsc::channel();
    s3.bucket.lock().unwrap().fault = Some(Box::new(move |request| {
        request.contains("partNumber=2").then(|| attempts.send(()).unwrap())?;
        Some((503, error("SlowDown")))
    }));
    let mut backup = raftkv(&["backup", "s3://bucket/nightly", "--endpoints", &cluster.nodes[0].endpoint()]);
    let mut backup = KillOnDrop(backup.envs(s3.variables()).spawn().unwrap());
    attempted.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
    kill_process(Pid::from_child(&backup.0), Signal::TERM).unwrap();
    assert_eq!(backup.0.wait().unwrap().code(), Some(143));
    assert!(s3.objects().is_empty() && s3.bucket.lock().unwrap().upload.is_none());
}

#[test]
fn listing_that_may_be_incomplete_is_an_error() {
    let s3 = S3::start();
    for (body, message) in [
        (
            "<ListBucketResult><IsTruncated>true</IsTruncated><NextMarker>a</NextMarker></ListBucketResult>",
            "ListObjectsV2",
        ),
        ("<ListBucketResult><IsTruncated>false</IsTruncated>", "is incomplete"),
        ("<html><body>Sign in</body></html>", "not from an S3 server"),
        (&error("AccessDenied"), "AccessDenied"),
    ] {
        s3.fail("list-type", u32::MAX, 200, body);
        let output = raftkv(&["list-backups", "s3://bucket/kv/"]).envs(s3.variables()).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && error.contains(message), "{body}: {error}");
    }
}

#[test]
fn dead_proxy_is_named_and_can_be_bypassed() {
    let (s3, cluster) = (S3::start(), Cluster::start(1));
    let proxy = format!("127.0.0.1:{}", free_port());
    let shell = s3.shell(&cluster).with("HTTP_PROXY", &format!("http://user:hunter2@{proxy}"));
    let error =
        shell.with("NO_PROXY", "other").must_fail("backup s3://bucket/nightly", 3, &[&format!("proxy {proxy}")]);
    assert!(!error.contains("hunter2"), "{error}");
    shell.must_run("backup s3://bucket/nightly");
}

#[test]
fn backup_to_a_new_key_never_replaces_another() {
    let (cluster, s3) = (Cluster::start(1), S3::start());
    let shell = s3.shell(&cluster);
    let set_conditions = |conditions| s3.bucket.lock().unwrap().conditions = conditions;
    set_conditions(Conditions::Denied);
    assert_ne!(shell.run("backup s3://bucket/denied").0, Some(0));
    assert!(s3.objects().is_empty());

    // The second size needs a multipart upload.
    for megabytes in [0, 6] {
        for nth in 0..megabytes {
            cluster.nodes[0].must_put(&format!("k{nth}"), "x".repeat(1 << 20));
        }
        set_conditions(Conditions::LostRace);
        shell.must_fail(&format!("backup s3://bucket/taken-{megabytes}"), 3, &["another program has created it"]);
        assert_eq!(s3.objects()[&format!("/taken-{megabytes}")], b"other");
        assert!(s3.bucket.lock().unwrap().upload.is_none());

        for (conditions, name) in [(Conditions::Unsupported, "plain"), (Conditions::LostResponse, "retried")] {
            set_conditions(conditions);
            shell.must_run(&format!("backup s3://bucket/{name}-{megabytes}"));
        }
    }
}
