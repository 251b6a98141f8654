//! Stores backups under a prefix in an S3 bucket. This is one kind of [`Target`](crate::Target).
//!
//! An object appears only once its upload is complete, so a reader never sees a part of it.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use hyper::StatusCode;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::{Path as Key, PathPart};
use object_store::{GetOptions, MultipartId, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};
use raftkv_base::blocking;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;
use tracing::warn;

use super::connect::{self, Clients};
use super::content::{FileContent, FileSizes};
use super::location::S3Url;
use super::retry::{Retrier, Retries};
use crate::files::checksum::ChecksumHasher;
use crate::{BackupParts, Checksum, Error, S3Error};

/// The smallest part that S3 accepts, except for the last. One part is in memory at a time.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// Half of S3's limit, because the size of a backup is only an estimate.
const PARTS_MAX: u64 = 5000;

type ObjectStream = BoxStream<'static, object_store::Result<Bytes>>;

/// What an upload does if its object exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfExists {
    Replace,
    /// Fails with [`Error::Exists`], if the server supports conditional writes.
    Fail,
}

#[derive(Clone)]
pub struct Bucket {
    clients: Clients,
    prefix: S3Url,
    retrier: Retrier,
    aborts: TaskTracker,
}

impl Bucket {
    pub(crate) async fn open(prefix: &S3Url, retries: Retries) -> Result<Self, Error> {
        let bucket = prefix.bucket.clone();
        let clients = blocking::run(move || connect::clients(&bucket)).await;
        let clients = clients.map_err(|source| Error::S3 { operation: "use", url: prefix.to_string(), source })?;
        Ok(Bucket { clients, prefix: prefix.clone(), retrier: Retrier::new(retries), aborts: TaskTracker::new() })
    }

    /// Opens a URL from the command line. If it names an object, also returns the object's name.
    ///
    /// The URL is a prefix if it ends with a slash, or if there are objects under it.
    pub async fn resolve(url: &S3Url, retries: Retries) -> Result<(Self, Option<String>), Error> {
        let mut bucket = Bucket::open(url, retries).await?;
        if bucket.has_objects().await? || url.is_prefix {
            return Ok((bucket, None));
        }
        bucket.prefix.key = url.key.parent().unwrap_or_default();
        Ok((bucket, url.key.filename().map(str::to_owned)))
    }

    pub fn url(&self, name: &str) -> String {
        format!("{}/{name}", self.prefix)
    }

    /// Whether there are objects under the prefix.
    async fn has_objects(&self) -> Result<bool, Error> {
        let options = PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
        let page = self.list_page(&self.directory(), options).await?;
        Ok(!page.result.objects.is_empty() || !page.result.common_prefixes.is_empty() || page.page_token.is_some())
    }

    /// Lists raftkv's objects in a range of paths. It requests up to 1,000 objects at a time.
    pub(crate) fn list(&self, paths: Range<String>) -> FileSizes<'_> {
        Box::pin(async_stream::try_stream! {
            let directory = self.directory();
            let prefix = format!("{directory}raftkv-");
            let offset = Some(format!("{directory}{}", paths.start));
            let mut options = PaginatedListOptions { offset, ..PaginatedListOptions::default() };
            loop {
                let page = self.list_page(&prefix, options).await?;
                let mut is_past_end = false;
                for object in page.result.objects {
                    let path = object.location.as_ref().strip_prefix(&directory).unwrap_or_default().to_owned();
                    is_past_end |= path >= paths.end;
                    if paths.contains(&path) {
                        yield (path, object.size);
                    }
                }
                if is_past_end || page.page_token.is_none() {
                    break;
                }
                options = PaginatedListOptions { page_token: page.page_token, ..PaginatedListOptions::default() };
            }
        })
    }

    async fn list_page(&self, prefix: &str, options: PaginatedListOptions) -> Result<PaginatedListResult, Error> {
        self.request("list", "", || self.clients.plain.list_paginated(Some(prefix), options.clone())).await
    }

    /// Returns the size of an object, or `None` if it does not exist.
    pub async fn size(&self, name: &str) -> Result<Option<u64>, Error> {
        let key = self.key(name);
        let object = self.request("read", name, || if_exists(self.clients.plain.head(&key))).await?;
        Ok(object.map(|object| object.size))
    }

    /// Returns the size and the content of an object, or `None` if it does not exist.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<(u64, FileContent<'static>)>, Error> {
        match self.read(name).await {
            // Check the error code and not the status 404. A missing bucket has that status too,
            // and so may a proxy that has lost its route.
            Err(Error::S3 { source: S3Error::Rejected { code, .. }, .. }) if code == "NoSuchKey" => Ok(None),
            other => other.map(Some),
        }
    }

    /// Like [`Bucket::get`], for an object that must exist. An interrupted download resumes.
    pub(crate) async fn read(&self, name: &str) -> Result<(u64, FileContent<'static>), Error> {
        let key = self.key(name);
        let object = self.request("read", name, || self.clients.plain.get(&key)).await?;
        let meta = object.meta.clone();
        let size_bytes = meta.size;
        let mut chunks = object.into_stream();
        let bucket = self.for_transfer();
        let name = name.to_owned();
        let content = async_stream::try_stream! {
            let mut offset = 0;
            while let Some(chunk) = chunks.next().await {
                match chunk {
                    Ok(chunk) => {
                        offset += chunk.len() as u64;
                        yield chunk;
                    }
                    Err(error) => {
                        bucket.retrier.report(&bucket.error("read", &name, error));
                        chunks = bucket.request("read", &name, || bucket.resume(&meta, offset)).await?;
                    }
                }
            }
        };
        Ok((size_bytes, Box::pin(content)))
    }

    /// Returns the rest of an object, unless it was replaced. It waits for the first chunk, so that
    /// an attempt without progress counts as a failure.
    async fn resume(&self, object: &ObjectMeta, offset: u64) -> object_store::Result<ObjectStream> {
        let range = (offset > 0).then(|| (offset..).into());
        let options = GetOptions { range, if_match: object.e_tag.clone(), ..GetOptions::default() };
        let mut chunks = self.clients.plain.get_opts(&object.location, options).await?.into_stream();
        let first = chunks.try_next().await?;
        Ok(stream::iter(first.map(Ok)).chain(chunks).boxed())
    }

    pub(crate) async fn replace(&self, name: &str, content: Vec<u8>) -> Result<(), Error> {
        let key = self.key(name);
        let content = PutPayload::from(content);
        self.request("write", name, || self.clients.plain.put(&key, content.clone())).await.map(drop)
    }

    /// Writes an object, reads it back and returns its checksum. The object may exist even after an
    /// error.
    pub async fn put(
        &self,
        name: &str,
        mode: IfExists,
        estimated_bytes: u64,
        content: impl BackupParts,
    ) -> Result<Checksum, Error> {
        let part_bytes = PART_BYTES_MIN.max(estimated_bytes / PARTS_MAX) as usize;
        let mut parts = EqualParts {
            content: content.fuse(),
            part_bytes,
            rest: Bytes::new(),
            digest: ChecksumHasher::default(),
            url: self.url(name),
        };
        let first = parts.next().await?;
        let written = if first.len() < part_bytes {
            let (key, whole) = (self.key(name), PutPayload::from(first));
            self.publish(name, mode, |client| client.put(&key, whole.clone())).await
        } else {
            let upload = self.begin_upload(name).await?;
            let written = self.for_transfer().put_parts(name, mode, &upload.id, first, &mut parts).await;
            match written {
                Ok(()) => upload.forget(),
                Err(_) => upload.abort().await,
            }
            written
        };
        // After a lost response, the retry finds this upload's own object. The content tells.
        let existed = match written {
            Ok(()) => false,
            Err(Error::Exists(_)) => true,
            Err(error) => return Err(error),
        };
        let (_, content) = self.for_transfer().read(name).await?;
        match parts.digest.checksum().read_back(content, self.url(name)).await {
            Err(Error::Mismatch { url, .. }) if existed => Err(Error::Exists(url)),
            verified => verified,
        }
    }

    /// Tests write access by starting a multipart upload and aborting it. A test object would stay
    /// behind in a bucket with versioning or Object Lock.
    pub(crate) async fn check_writable(&self) -> Result<(), Error> {
        self.begin_upload("raftkv-write-test").await?.abort().await;
        Ok(())
    }

    async fn begin_upload(&self, name: &str) -> Result<Upload, Error> {
        let key = self.key(name);
        let id = self.request("write", name, || self.clients.plain.create_multipart(&key)).await?;
        let abort = self.clone().abort_upload(name.to_owned(), id.clone());
        Ok(Upload { id, abort: Some(Box::pin(self.aborts.track_future(abort))) })
    }

    /// Sends `part` and all later parts, and completes the upload.
    async fn put_parts(
        &self,
        name: &str,
        mode: IfExists,
        upload: &MultipartId,
        mut part: Vec<u8>,
        later: &mut EqualParts<impl BackupParts>,
    ) -> Result<(), Error> {
        let key = self.key(name);
        let mut ids = Vec::new();
        while !part.is_empty() {
            let payload = PutPayload::from(part);
            let send = || self.clients.plain.put_part(&key, upload, ids.len(), payload.clone());
            ids.push(self.request("write", name, send).await?);
            drop(payload);
            part = later.next().await?;
        }
        // If the response is lost, the retry finds that the upload no longer exists. The caller
        // reads the object back, which shows whether the upload was completed.
        self.publish(name, mode, |client| if_exists(client.complete_multipart(&key, upload, ids.clone()))).await
    }

    /// Sends the request that makes an object appear.
    async fn publish<'a, T, E: Into<S3Error>, F>(
        &'a self,
        name: &str,
        mode: IfExists,
        send: impl Fn(&'a AmazonS3) -> F,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<T, E>>,
    {
        if mode == IfExists::Fail {
            match self.request("write", name, || send(&self.clients.if_absent)).await.map(drop) {
                Err(Error::S3 { source, .. }) if source.is_failed_condition() => {
                    return Err(Error::Exists(self.url(name)));
                }
                Err(Error::S3 { source, .. }) if source.may_be_unsupported() => {}
                outcome => return outcome,
            }
        }
        self.request("write", name, || send(&self.clients.plain)).await.map(drop)
    }

    /// Aborts a multipart upload, without retries. If that fails, the uploaded parts stay
    /// invisible, and the bucket's lifecycle rule removes them.
    async fn abort_upload(self, name: String, upload: MultipartId) {
        if let Err(error) = if_exists(self.clients.plain.abort_multipart(&self.key(&name), &upload)).await {
            warn!("{}", self.error("abort the upload of", &name, error));
        }
    }

    /// Waits until the uploads whose futures were dropped are aborted.
    pub async fn wait_for_aborts(&self) {
        self.aborts.close();
        self.aborts.wait().await;
    }

    /// Deletes an object if it exists.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let key = self.key(name);
        self.request("delete", name, || if_exists(self.clients.plain.delete(&key))).await.map(drop)
    }

    /// Sends a request about the object `name`, and repeats it after a transient error.
    async fn request<T, E: Into<S3Error>, F>(
        &self,
        operation: &'static str,
        name: &str,
        send: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, E>>,
    {
        self.retrier.run(|| send().map_err(|error| self.error(operation, name, error))).await
    }

    /// See [`Retrier::for_transfer`].
    pub(super) fn for_transfer(&self) -> Bucket {
        Bucket { retrier: self.retrier.for_transfer(), ..self.clone() }
    }

    fn key(&self, name: &str) -> Key {
        let parts = name.split('/').map(|part| PathPart::parse(part).expect("a name has valid segments"));
        parts.fold(self.prefix.key.clone(), Key::join)
    }

    /// Returns what the keys of all objects under the prefix start with.
    fn directory(&self) -> String {
        if self.prefix.key.is_root() { String::new() } else { format!("{}/", self.prefix.key) }
    }

    fn error(&self, operation: &'static str, name: &str, error: impl Into<S3Error>) -> Error {
        Error::S3 { operation, url: self.url(name), source: error.into() }
    }
}

/// An open multipart upload. Dropping it, as a deposed leader does, aborts it in the background.
struct Upload {
    id: MultipartId,
    abort: Option<BoxFuture<'static, ()>>,
}

impl Upload {
    async fn abort(mut self) {
        self.abort.take().expect("only its end takes the future").await;
    }

    fn forget(mut self) {
        self.abort = None;
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let (Some(abort), Ok(runtime)) = (self.abort.take(), Handle::try_current()) {
            runtime.spawn(abort);
        }
    }
}

/// Cuts the content of an object into parts. Some servers require that all except the last have
/// the same size.
struct EqualParts<C> {
    content: C,
    part_bytes: usize,
    /// The bytes that did not fit into the previous part.
    rest: Bytes,
    digest: ChecksumHasher,
    url: String,
}

impl<C: BackupParts> EqualParts<C> {
    /// Returns the next part, which is empty after the end.
    async fn next(&mut self) -> Result<Vec<u8>, Error> {
        let mut part = Vec::with_capacity(self.part_bytes);
        while part.len() < self.part_bytes {
            if self.rest.is_empty() {
                let Some(chunk) = self.content.next().await else { break };
                self.rest = chunk.map_err(|source| Error::Content { url: self.url.clone(), source })?;
            }
            let taken_bytes = self.rest.len().min(self.part_bytes - part.len());
            part.extend_from_slice(&self.rest.split_to(taken_bytes));
        }
        self.digest.add(&part);
        Ok(part)
    }
}

async fn if_exists<T>(request: impl Future<Output = object_store::Result<T>>) -> Result<Option<T>, S3Error> {
    match request.await.map_err(S3Error::from) {
        Err(S3Error::Rejected { status: StatusCode::NOT_FOUND, .. }) => Ok(None),
        other => other.map(Some),
    }
}
