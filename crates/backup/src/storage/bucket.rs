//! Stores backups under a prefix in an S3 bucket. This is one kind of [`Target`](crate::Target).
//!
//! An object can be read back only once it has its final name. So a marker, `NAME.partial`, exists
//! from before the upload until after the verification. It holds the ID of the multipart upload,
//! with which another member can abort it.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::{Path as Key, PathPart};
use object_store::{ObjectStoreExt, PutPayload};
use raftkv_base::blocking;

use super::connect;
use super::content::{Content, Entries};
use super::location::S3Url;
use crate::files::checksum::Digest;
use crate::{Checksum, Error, PARTIAL, Parts, S3Error};

/// The smallest part that S3 accepts, except for the last. One part is in memory at a time.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// Half of S3's limit, because the size of a backup is only an estimate.
const PARTS_MAX: u64 = 5000;

#[derive(Clone)]
pub struct Bucket {
    client: AmazonS3,
    prefix: S3Url,
}

impl Bucket {
    pub(crate) async fn open(prefix: &S3Url) -> Result<Self, Error> {
        let bucket = prefix.bucket.clone();
        let client = blocking::run(move || connect::client(&bucket)).await;
        let client = client.map_err(|source| Error::S3 { operation: "use", url: prefix.to_string(), source })?;
        Ok(Bucket { client, prefix: prefix.clone() })
    }

    /// Opens a URL from the command line. If it names an object, also returns the object's name.
    ///
    /// The URL is a prefix if it ends with a slash, or if there are objects under it.
    pub async fn resolve(url: &S3Url) -> Result<(Self, Option<String>), Error> {
        let mut bucket = Bucket::open(url).await?;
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
        let page =
            self.client.list_paginated(Some(&self.directory()), options).await.map_err(self.failed("list", ""))?;
        Ok(!page.result.objects.is_empty() || !page.result.common_prefixes.is_empty() || page.page_token.is_some())
    }

    /// Lists raftkv's objects in a range of paths. It requests up to 1,000 objects at a time.
    pub(crate) fn list(&self, paths: Range<String>) -> Entries<'_> {
        Box::pin(async_stream::try_stream! {
            let directory = self.directory();
            let prefix = format!("{directory}raftkv-");
            let offset = Some(format!("{directory}{}", paths.start));
            let mut options = PaginatedListOptions { offset, ..PaginatedListOptions::default() };
            loop {
                let page = self.client.list_paginated(Some(&prefix), options).await.map_err(self.failed("list", ""))?;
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

    /// Returns the size of an object, or `None` if it does not exist.
    pub async fn size(&self, name: &str) -> Result<Option<u64>, Error> {
        let head = self.client.head(&self.key(name)).await;
        let object = if_exists(head).map_err(self.failed("read", name))?;
        Ok(object.map(|object| object.size))
    }

    /// Returns the size and the content of an object, or `None` if it does not exist.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<(u64, Content<'static>)>, Error> {
        match self.read(name).await {
            // Check the error code and not the status 404. A missing bucket has that status too,
            // and so may a proxy that has lost its route.
            Err(Error::S3 { source: S3Error::Rejected { code }, .. }) if code == "NoSuchKey" => Ok(None),
            other => other.map(Some),
        }
    }

    /// Like [`Bucket::get`], for an object that must exist.
    pub(crate) async fn read(&self, name: &str) -> Result<(u64, Content<'static>), Error> {
        let object = self.client.get(&self.key(name)).await.map_err(self.failed("read", name))?;
        Ok((object.meta.size, object.into_stream().map_err(self.failed("read", name)).boxed()))
    }

    pub(crate) async fn replace(&self, name: &str, content: Vec<u8>) -> Result<(), Error> {
        self.client.put(&self.key(name), content.into()).await.map(drop).map_err(self.failed("write", name))
    }

    /// Writes an object, reads it back and returns its checksum. After an error, call
    /// [`Bucket::discard`].
    pub async fn put(&self, name: &str, about_bytes: u64, mut parts: impl Parts) -> Result<Checksum, Error> {
        let key = self.key(name);
        let marker = format!("{name}{PARTIAL}");
        let failed = self.failed("write", name);
        let upload = self.client.create_multipart(&key).await.map_err(&failed)?;
        self.client.put(&self.key(&marker), upload.clone().into()).await.map_err(&failed)?;

        // Some servers require that all parts except the last have the same size.
        let part_bytes = PART_BYTES_MIN.max(about_bytes / PARTS_MAX) as usize;
        let mut written = Digest::default();
        let mut part_ids = Vec::new();
        let mut rest = Bytes::new();
        loop {
            let part = next_part(&mut parts, &mut rest, part_bytes).await;
            let part = part.map_err(|source| Error::Content { url: self.url(name), source })?;
            written.add(&part);
            let is_last = part.len() < part_bytes;
            if !part.is_empty() {
                let id = self.client.put_part(&key, &upload, part_ids.len(), part.into()).await.map_err(&failed)?;
                part_ids.push(id);
            }
            if is_last {
                break;
            }
        }
        self.client.complete_multipart(&key, &upload, part_ids).await.map_err(&failed)?;

        let (_, content) = self.read(name).await?;
        let checksum = written.checksum().read_back(content, self.url(name)).await?;
        self.delete(&marker).await?;
        Ok(checksum)
    }

    /// Like [`Bucket::put`], with two requests instead of six. It needs the whole object in memory,
    /// and writes no marker.
    pub(crate) async fn put_small(&self, name: &str, parts: impl Parts) -> Result<Checksum, Error> {
        let parts: Vec<Bytes> =
            parts.try_collect().await.map_err(|source| Error::Content { url: self.url(name), source })?;
        let written = Checksum::of(&parts);
        let key = self.key(name);
        let put = self.client.put(&key, PutPayload::from_iter(parts)).await.map_err(self.failed("write", name))?;
        let (_, content) = self.read(name).await?;
        let verified = written.read_back(content, self.url(name)).await;
        if matches!(verified, Err(Error::Mismatch { .. })) {
            // Delete only our own upload. Another member may have replaced the object with its own
            // encryption of the same changes. If that member is the leader, it has released the
            // changes from the journal, and the object is their only copy.
            let stored = self.client.head(&key).await.map_err(self.failed("read", name))?;
            if stored.e_tag == put.e_tag {
                self.delete(name).await?;
            }
        }
        verified
    }

    /// Aborts the upload of `name` if it is unfinished, and deletes its unverified object.
    pub async fn discard(&self, name: &str) -> Result<(), Error> {
        let marker = format!("{name}{PARTIAL}");
        let failed = self.failed("abort the upload of", name);
        let read = async { self.client.get(&self.key(&marker)).await?.bytes().await };
        let Some(upload) = if_exists(read.await).map_err(&failed)? else { return Ok(()) };
        let upload = String::from_utf8_lossy(&upload).into_owned();
        let aborted = if_exists(self.client.abort_multipart(&self.key(name), &upload).await);
        self.delete(name).await?;
        // Delete the marker even if the server refuses the abort. Otherwise every later attempt
        // would fail here.
        self.delete(&marker).await?;
        aborted.map(drop).map_err(failed)
    }

    /// Replaces the object `to` with `from`. Amazon's S3 can copy objects of up to 5 GiB.
    pub async fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        self.client.rename(&self.key(from), &self.key(to)).await.map_err(self.failed("rename", from))
    }

    /// Deletes an object if it exists.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        if_exists(self.client.delete(&self.key(name)).await).map(drop).map_err(self.failed("delete", name))
    }

    fn key(&self, name: &str) -> Key {
        let parts = name.split('/').map(|part| PathPart::parse(part).expect("a name has valid segments"));
        parts.fold(self.prefix.key.clone(), Key::join)
    }

    /// Returns what the keys of all objects under the prefix start with.
    fn directory(&self) -> String {
        if self.prefix.key.is_root() { String::new() } else { format!("{}/", self.prefix.key) }
    }

    /// Returns a function that adds the operation and the object's URL to an error.
    fn failed(&self, operation: &'static str, name: &str) -> impl Fn(object_store::Error) -> Error + use<> {
        let url = self.url(name);
        move |error| Error::S3 { operation, url: url.clone(), source: error.into() }
    }
}

/// Returns the next `part_bytes` of the content, or fewer at its end. `rest` holds the bytes that
/// did not fit into the previous part.
async fn next_part(content: &mut impl Parts, rest: &mut Bytes, part_bytes: usize) -> io::Result<Vec<u8>> {
    let mut part = Vec::with_capacity(part_bytes);
    while part.len() < part_bytes {
        if rest.is_empty() {
            let Some(chunk) = content.next().await else { break };
            *rest = chunk?;
        }
        let taken_bytes = rest.len().min(part_bytes - part.len());
        part.extend_from_slice(&rest.split_to(taken_bytes));
    }
    Ok(part)
}

fn if_exists<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::mpsc;

    use futures_util::stream;
    use object_store::aws::AmazonS3Builder;

    use super::*;
    use crate::Location;

    /// Returns a bucket whose objects never read back as written, and the methods of its requests.
    /// A write gets the ETag `own`, and a read gets `stored_tag`.
    fn mismatching_bucket(stored_tag: &'static str) -> (Bucket, mpsc::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let (requests, methods) = mpsc::channel();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
                let method = head[0].split_once(' ').unwrap().0;
                requests.send(method.to_owned()).unwrap();
                let tag = if method == "PUT" { "own" } else { stored_tag };
                let response =
                    format!("HTTP/1.1 200 OK\r\netag: {tag}\r\nconnection: close\r\ncontent-length: 1\r\n\r\nx");
                stream.write_all(response.as_bytes()).unwrap();
            }
        });
        // This fails if an earlier call has installed it.
        (*raftkv_tls::provider()).clone().install_default().ok();
        let builder = AmazonS3Builder::new().with_bucket_name("bucket").with_endpoint(endpoint);
        let client = builder.with_allow_http(true).with_skip_signature(true).build().unwrap();
        let Ok(Location::S3(prefix)) = Location::parse("s3://bucket/prefix".as_ref()) else { unreachable!() };
        (Bucket { client, prefix }, methods)
    }

    #[tokio::test]
    async fn failed_verification_deletes_only_own_object() {
        for (stored_tag, must_delete) in [("own", true), ("other", false)] {
            let (bucket, methods) = mismatching_bucket(stored_tag);
            assert!(bucket.put_small("name", stream::empty()).await.is_err());
            let has_deleted = methods.try_iter().any(|method| ["DELETE", "POST"].contains(&method.as_str()));
            assert_eq!(has_deleted, must_delete, "{stored_tag}");
        }
    }
}
