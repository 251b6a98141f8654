//! The [driver](super::driver) of the Rust client.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use futures_util::FutureExt;
use raftkv_client::{Client, ClientSettings, Condition, Credentials, Error, HeldLock, Range, Update};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::driver::hex;

type Copy = BTreeMap<String, String>;

pub fn serve(requests: Receiver<Value>, replies: Sender<Value>) {
    // The worker keeps the copy and the lock between two requests.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut app = None;
    for request in requests {
        let outcome = if request["op"] == "connect" {
            app = Some(App::connect(&request));
            Ok(Value::Null)
        } else {
            runtime.block_on(app.as_mut().expect("a client").call(&request))
        };
        let reply = match outcome {
            Ok(result) => json!({ "ok": result }),
            Err(error) => json!({ "error": kind(&error), "message": error.to_string() }),
        };
        replies.send(reply).unwrap();
    }
}

struct App {
    client: Client,
    follower: Option<(watch::Receiver<Copy>, AbortOnDropHandle<Error>)>,
    lock: Option<HeldLock>,
}

impl App {
    fn connect(request: &Value) -> Self {
        let endpoints: Vec<String> = serde_json::from_value(request["endpoints"].clone()).unwrap();
        let tls = ClientSettings { ca: Some(text(request, "ca").into()), ..ClientSettings::default() };
        let login = Credentials::Password { user: text(request, "user"), password: text(request, "password") };
        let client = Client::with_tls(&endpoints.join(","), &tls).unwrap();
        App { client: client.credentials(login).timeout(time(request, "timeout_ms")), follower: None, lock: None }
    }

    async fn call(&mut self, request: &Value) -> Result<Value, Error> {
        let client = &self.client;
        let key = || text(request, "key");
        let prefix = || Range::Prefix(text(request, "prefix").into());
        Ok(match text(request, "op").as_str() {
            "get" => {
                let found = client.get(key()).await?;
                json!(found.map(|found| json!({ "value": hex(found.value), "revision": found.revision })))
            }
            "put" => {
                let mut put = client.put(key(), unhex(&text(request, "value")));
                if let Some(revision) = request["if_revision"].as_u64() {
                    put = put.when(Condition::Revision(revision));
                }
                if request["if_absent"] == true {
                    put = put.when(Condition::Absent);
                }
                put.await?.into()
            }
            "delete" => client.delete(key(), None).await.map(|_| Value::Null)?,
            "list" => {
                let page = client.list(&prefix(), false, None, 1000, None).await?;
                page.kvs.into_iter().map(|kv| (String::from_utf8(kv.key).unwrap(), hex(kv.value))).collect()
            }
            "incr" => client.add(key(), 1).await?.into(),
            "follow" => self.follow(prefix()).await.map(|()| Value::Null)?,
            "followed" => {
                let (copy, task) = self.follower.as_mut().expect("a follower");
                if let Some(ended) = task.now_or_never() {
                    return Err(ended.unwrap());
                }
                json!(*copy.borrow())
            }
            "lock" => {
                let name = text(request, "name");
                self.lock = client.acquire(&name, "", time(request, "ttl_ms"), time(request, "wait_ms")).await?;
                json!(self.lock.as_ref().map(|held| held.lock().token))
            }
            "held" => self.lock.as_mut().is_some_and(|held| held.lost().now_or_never().is_none()).into(),
            "unlock" => self.lock.take().expect("a lock").release().await.map(|()| Value::Null)?,
            op => panic!("there is no operation {op}"),
        })
    }

    async fn follow(&mut self, range: Range) -> Result<(), Error> {
        let mut updates = self.client.watch_initial(range).await?;
        let mut first = Copy::new();
        apply(updates.next().await?, &mut first);
        let (latest, copy) = watch::channel(first);
        let task = tokio::spawn(async move {
            loop {
                match updates.next().await {
                    Ok(update) => latest.send_modify(|copy| apply(update, copy)),
                    Err(error) => return error,
                }
            }
        });
        self.follower = Some((copy, AbortOnDropHandle::new(task)));
        Ok(())
    }
}

fn apply(update: Update, copy: &mut Copy) {
    for event in update.events {
        let key = String::from_utf8(event.key).unwrap();
        match event.put {
            Some(put) => copy.insert(key, hex(put.value)),
            None => copy.remove(&key),
        };
    }
}

fn kind(error: &Error) -> &'static str {
    match error {
        Error::NotApplied(_) => "not_applied",
        Error::Unknown(_) => "unknown",
        Error::Condition(_) => "condition",
        Error::NotFound(_) => "not_found",
        Error::Unauthenticated(_) => "unauthenticated",
        Error::Forbidden(_) => "forbidden",
        Error::Handshake(..) => "tls",
        _ => "rejected",
    }
}

fn text(request: &Value, field: &str) -> String {
    request[field].as_str().expect(field).to_owned()
}

fn time(request: &Value, field: &str) -> Duration {
    Duration::from_millis(request[field].as_u64().expect(field))
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}
