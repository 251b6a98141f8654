//! Reads and writes keys, and reads and compacts their history.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use hyper::header::{IF_MATCH, IF_NONE_MATCH};
use raftkv_json_types::{DeleteResult, Directory, HistoryPage, Page, Range, Txn, TxnResult};

use crate::error::Error;
use crate::http::Client;
use crate::request::ClientRequest;

/// The value of a key, and the revision of its last write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// Arbitrary bytes.
    pub value: Bytes,
    /// Usable as the condition of a later write.
    pub revision: u64,
}

/// A condition on the key that a write changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Exists,
    /// The last write of the key had this revision.
    Revision(u64),
}

/// A write that can be given options before it is sent with `.await`.
#[must_use = "the write is sent with .await"]
pub struct Put<'c> {
    client: &'c Client,
    request: ClientRequest,
}

impl fmt::Debug for Put<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Put").field("target", &self.request.target).finish_non_exhaustive()
    }
}

impl Put<'_> {
    /// Writes only if the condition holds. Otherwise the result is [`Error::Condition`].
    pub fn when(mut self, condition: Condition) -> Self {
        self.request = self.request.when(condition);
        self
    }

    /// Deletes the key after this time, unless it is written again.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request = self.request.ttl(ttl);
        self
    }

    /// Attaches the key to a lease.
    pub fn lease(mut self, lease: u64) -> Self {
        self.request = self.request.parameter("lease", &lease.to_string());
        self
    }

    /// Leaves no result in the store, which would otherwise keep one for a minute. If the response
    /// is lost, the client cannot retry, and the result is [`Error::Unknown`].
    pub fn without_idempotency_key(mut self) -> Self {
        self.request = self.request.without_idempotency_key();
        self
    }
}

impl<'c> IntoFuture for Put<'c> {
    /// The revision of the write.
    type Output = Result<u64, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'c>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.client.send(self.request).await?.revision()) })
    }
}

impl ClientRequest {
    pub fn ttl(self, ttl: Duration) -> Self {
        self.parameter("ttl", &format!("{}ms", ttl.as_millis()))
    }

    pub fn when(self, condition: Condition) -> Self {
        match condition {
            Condition::Absent => self.header(IF_NONE_MATCH, "*"),
            Condition::Exists => self.header(IF_MATCH, "*"),
            Condition::Revision(revision) => self.header(IF_MATCH, &format!("\"{revision}\"")),
        }
    }
}

impl Client {
    /// Sets a key. Awaiting the result sends the write, and returns its revision.
    ///
    /// # Errors
    ///
    /// - [`Error::Condition`] if the condition of [`Put::when`] does not hold.
    /// - [`Error::NotFound`] if the lease of [`Put::lease`] does not exist.
    /// - [`Error::Rejected`] if the value is too large, or has both a TTL and a lease.
    /// - The [common errors](Error#common-errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # use raftkv_client::{Condition, Error};
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// let revision = client.put("color", "blue").await?;
    ///
    /// // Of two writers that have seen the same revision, only the first succeeds.
    /// client.put("color", "red").when(Condition::Revision(revision)).await?;
    /// let second = client.put("color", "green").when(Condition::Revision(revision)).await;
    /// assert!(matches!(second, Err(Error::Condition(_))));
    /// # Ok(()) }
    /// ```
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Put<'_> {
        Put { client: self, request: ClientRequest::key(Method::PUT, key.as_ref()).body(value.into()) }
    }

    /// Returns the value of a key, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// assert_eq!(client.get("color").await?, None);
    ///
    /// let revision = client.put("color", "blue").await?;
    /// let found = client.get("color").await?.expect("the key exists");
    /// assert_eq!(found.value, "blue");
    /// assert_eq!(found.revision, revision);
    /// # Ok(()) }
    /// ```
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Found>, Error> {
        self.read(ClientRequest::key(Method::GET, key.as_ref())).await
    }

    /// Returns the value that a key had at a moment: a revision, an RFC 3339 time, or a duration
    /// ago such as `10m`.
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if the history begins after the moment.
    /// - [`Error::Rejected`] if the moment is malformed or in the future.
    /// - The [common errors](Error#common-errors).
    pub async fn get_at(&self, key: impl AsRef<[u8]>, moment: impl ToString) -> Result<Option<Found>, Error> {
        self.read(ClientRequest::key(Method::GET, key.as_ref()).parameter("at", &moment.to_string())).await
    }

    /// Returns one member's local value, which may be stale.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn get_stale(&self, key: impl AsRef<[u8]>) -> Result<Option<Found>, Error> {
        self.read(ClientRequest::key(Method::GET, key.as_ref()).consistency("stale")).await
    }

    async fn read(&self, request: ClientRequest) -> Result<Option<Found>, Error> {
        match self.send(request).await {
            Ok(response) => Ok(Some(Found { revision: response.revision(), value: response.body })),
            Err(Error::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    ///
    /// - [`Error::Condition`] if the condition does not hold.
    /// - The [common errors](Error#common-errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// client.put("color", "blue").await?;
    /// assert!(client.delete("color", None).await?);
    /// assert!(!client.delete("color", None).await?);
    /// # Ok(()) }
    /// ```
    pub async fn delete(&self, key: impl AsRef<[u8]>, condition: Option<Condition>) -> Result<bool, Error> {
        let mut request = ClientRequest::key(Method::DELETE, key.as_ref());
        if let Some(condition) = condition {
            request = request.when(condition);
        }
        match self.send(request).await {
            Ok(_) => Ok(true),
            Err(Error::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes a range atomically. Returns the number of deleted keys.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the prefix or the start is empty. Use [`Client::delete_all`]
    ///   instead.
    /// - The [common errors](Error#common-errors).
    pub async fn delete_range(&self, range: &Range) -> Result<u64, Error> {
        Ok(self.fetch::<DeleteResult>(ClientRequest::new(Method::DELETE, "/v1/kv").range(range)).await?.deleted)
    }

    /// Deletes every key of the store. Returns their number.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn delete_all(&self) -> Result<u64, Error> {
        Ok(self
            .fetch::<DeleteResult>(ClientRequest::new(Method::DELETE, "/v1/kv").parameter("all", "true"))
            .await?
            .deleted)
    }

    /// Deletes a range, or every key if it is `None`, provided that the history or the scheduled
    /// backups could bring the keys back. Returns their number.
    ///
    /// # Errors
    ///
    /// - [`Error::Condition`] if the deletion could not be undone.
    /// - The [common errors](Error#common-errors).
    pub async fn delete_if_reversible(&self, range: Option<&Range>) -> Result<u64, Error> {
        let request = ClientRequest::new(Method::DELETE, "/v1/kv").parameter("if_reversible", "true");
        let request = match range {
            Some(range) => request.range(range),
            None => request.parameter("all", "true"),
        };
        Ok(self.fetch::<DeleteResult>(request).await?.deleted)
    }

    /// Adds to a number, and returns the new one. A missing key counts as 0.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the value is not an integer, or the sum overflows.
    /// - The [common errors](Error#common-errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// assert_eq!(client.add("stock", 5).await?, 5);
    /// assert_eq!(client.add("stock", -2).await?, 3);
    ///
    /// client.put("color", "blue").await?;
    /// let error = client.add("color", 1).await.unwrap_err();
    /// assert_eq!(error.code(), Some("conflict"));
    /// # Ok(()) }
    /// ```
    pub async fn add(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64, Error> {
        let response =
            self.send(ClientRequest::key(Method::POST, key.as_ref()).parameter("add", &by.to_string())).await?;
        let text = std::str::from_utf8(&response.body).ok();
        text.and_then(|text| text.parse().ok()).ok_or_else(|| Error::unexpected("the value is not a number"))
    }

    /// Returns a page of up to `limit` keys, at most 10,000, with their values unless `keys_only`
    /// is set. The next page starts with the page's `cursor`. `at` is a moment as for
    /// [`Client::get_at`], or `None` for now.
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if the history no longer has `at`, or the revision of the first page.
    /// - [`Error::Rejected`] if `limit` is 0, or `at` or `cursor` is invalid.
    /// - The [common errors](Error#common-errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # use raftkv_client::Range;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// for key in ["users/ann", "users/bob", "users/eve", "version"] {
    ///     client.put(key, "1").await?;
    /// }
    ///
    /// let users = Range::Prefix("users/".into());
    /// let first = client.list(&users, false, None, 2, None).await?;
    /// assert_eq!((first.kvs.len(), first.count), (2, 3));
    ///
    /// let last = client.list(&users, false, None, 2, first.cursor.as_deref()).await?;
    /// assert_eq!(last.kvs[0].key, b"users/eve");
    /// assert_eq!(last.cursor, None);
    /// # Ok(()) }
    /// ```
    pub async fn list(
        &self,
        range: &Range,
        keys_only: bool,
        at: Option<&str>,
        limit: usize,
        cursor: Option<&str>,
    ) -> Result<Page, Error> {
        let request = ClientRequest::new(Method::GET, "/v1/kv").range(range).parameter("limit", &limit.to_string());
        let request = if keys_only { request.parameter("keys_only", "true") } else { request };
        self.fetch(request.optional("at", at).optional("cursor", cursor)).await
    }

    /// Returns a page of up to `limit` changes, at most 10,000. `since` is a moment as for
    /// [`Client::get_at`]. The next page starts with the page's `cursor`.
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if the history no longer reaches back to `since`, or to the cursor.
    /// - [`Error::Rejected`] if `limit` is out of range, or `since` or `cursor` is invalid.
    /// - The [common errors](Error#common-errors).
    pub async fn history(
        &self,
        range: &Range,
        since: Option<&str>,
        limit: usize,
        cursor: Option<&str>,
    ) -> Result<HistoryPage, Error> {
        let request =
            ClientRequest::new(Method::GET, "/v1/history").range(range).parameter("limit", &limit.to_string());
        self.fetch(request.optional("since", since).optional("cursor", cursor)).await
    }

    /// Returns a page of the changes that one revision has made, like [`Client::history`].
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if the history no longer has the revision, or the values that it has
    ///   replaced.
    /// - [`Error::Rejected`] if the revision is in the future, or `limit` or `cursor` is invalid.
    /// - The [common errors](Error#common-errors).
    pub async fn changes_at(
        &self,
        range: &Range,
        revision: u64,
        limit: usize,
        cursor: Option<&str>,
    ) -> Result<HistoryPage, Error> {
        let request = ClientRequest::new(Method::GET, "/v1/history")
            .range(range)
            .parameter("since", &revision.saturating_sub(1).to_string())
            .parameter("at", &revision.to_string())
            .parameter("limit", &limit.to_string());
        self.fetch(request.optional("cursor", cursor)).await
    }

    /// Returns whether a revision has deleted a key, or let one expire.
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if the history no longer has the revision.
    /// - [`Error::Rejected`] if the revision is in the future.
    /// - The [common errors](Error#common-errors).
    pub async fn has_deletion(&self, revision: u64) -> Result<bool, Error> {
        let mut cursor = None;
        loop {
            let request = ClientRequest::new(Method::GET, "/v1/history").range(&Range::Prefix(Vec::new()));
            let request = request.parameter("at", &revision.to_string()).optional("cursor", cursor.as_deref());
            let page: HistoryPage = self.fetch(request).await?;
            // The pages run backward, from the last change of the revision.
            let end = page.changes.iter().find(|change| change.revision < revision || change.after.is_none());
            if end.is_some() || page.cursor.is_none() {
                return Ok(end.is_some_and(|change| change.revision == revision));
            }
            cursor = page.cursor;
        }
    }

    /// Returns the number of keys in a range.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn count(&self, range: &Range) -> Result<u64, Error> {
        let request = ClientRequest::new(Method::GET, "/v1/kv").range(range).parameter("count_only", "true");
        Ok(self.fetch::<Page>(request).await?.count)
    }

    /// Runs several operations atomically, depending on conditions.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the transaction is malformed or too large, or an `add` fails. A
    ///   false condition is not an error: [`TxnResult::succeeded`] is then false.
    /// - [`Error::NotFound`] if a put names a lease that does not exist.
    /// - The [common errors](Error#common-errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # use raftkv_client::{Compare, Op, Txn};
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// client.put("stock", "1").await?;
    ///
    /// let sell_last_item = Txn::new()
    ///     .when(Compare::value("stock", "1"))
    ///     .then(Op::delete("stock"))
    ///     .then(Op::put("order/7", "sold"));
    /// assert!(client.txn(&sell_last_item).await?.succeeded);
    /// assert!(!client.txn(&sell_last_item).await?.succeeded);
    /// # Ok(()) }
    /// ```
    pub async fn txn(&self, txn: &Txn) -> Result<TxnResult, Error> {
        self.fetch(ClientRequest::new(Method::POST, "/v1/txn").json(txn)).await
    }

    /// Discards the history before a revision.
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if the history is already compacted that far.
    /// - [`Error::Rejected`] if the revision is in the future.
    /// - The [common errors](Error#common-errors).
    pub async fn compact(&self, revision: u64) -> Result<(), Error> {
        let request = ClientRequest::new(Method::POST, "/v1/compact").parameter("revision", &revision.to_string());
        self.send(request).await.map(drop)
    }

    /// Returns a page of one level under a prefix, like the entries of a directory. It has up to
    /// `limit` names, at most 1,000.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if `limit` is out of range, or `cursor` is invalid.
    /// - The [common errors](Error#common-errors).
    pub async fn browse(&self, prefix: &[u8], limit: usize, cursor: Option<&str>) -> Result<Directory, Error> {
        let request = ClientRequest::new(Method::GET, "/v1/browse")
            .parameter("prefix", prefix)
            .parameter("limit", &limit.to_string());
        self.fetch(request.optional("cursor", cursor)).await
    }
}
