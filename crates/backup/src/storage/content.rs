//! The streams that every kind of storage returns.

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;

use crate::Error;
use crate::files::checksum::{Checksum, ChecksumHasher};

/// The content of a file in a target.
pub type FileContent<'a> = BoxStream<'a, Result<Bytes, Error>>;

/// The paths and the sizes of files, sorted by path.
pub type FileSizes<'a> = BoxStream<'a, Result<(String, u64), Error>>;

impl Checksum {
    /// Reads a file to its end, and returns its checksum.
    pub(crate) async fn read(mut content: FileContent<'_>) -> Result<Self, Error> {
        let mut digest = ChecksumHasher::default();
        while let Some(part) = content.try_next().await? {
            digest.add(&part);
        }
        Ok(digest.checksum())
    }

    /// Checks that the target returns exactly what was written.
    pub(crate) async fn read_back(self, content: FileContent<'_>, url: String) -> Result<Self, Error> {
        let read = Checksum::read(content).await?;
        if read != self {
            return Err(Error::Mismatch { url, read_bytes: read.bytes, written_bytes: self.bytes });
        }
        Ok(self)
    }
}
