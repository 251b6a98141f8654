//! Encrypts and decrypts files in the [age format](https://age-encryption.org/v1).
//!
//! Members have only the public keys, which age calls recipients. The commands that read backups
//! get a file with the private keys, which age calls identities.

use std::fmt;
use std::io::{self, BufRead, Read, Write};
use std::path::Path;
use std::sync::Arc;

use age::{DecryptError, Decryptor, Encryptor, IdentityFile};
use bytes::Bytes;
use futures_util::StreamExt;
use parking_lot::Mutex;
use raftkv_base::{text, typed_path};
use xxhash_rust::xxh3::xxh3_64;

use crate::{BackupParts, Error};

const MAGIC: &[u8] = b"age-encryption.org/";
const ARMOR_MAGIC: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE-----";

/// The public keys to encrypt with. Without any, files stay as they are.
#[derive(Clone, Default)]
pub struct Recipients {
    keys: Vec<Arc<dyn age::Recipient + Send + Sync>>,
    /// The sum of the keys' hashes, so that their order does not matter.
    hash: u64,
}

impl Recipients {
    /// Parses keys that are separated by commas or line breaks. The error never quotes a key,
    /// because the user may have passed a private key by mistake.
    #[expect(deprecated, reason = "age-keygen generates X25519 keys by default")]
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut recipients = Recipients::default();
        for key in text.split(',').flat_map(|keys| keys.trim().split('\n')).map(str::trim) {
            recipients.hash = recipients.hash.wrapping_add(xxh3_64(key.as_bytes()));
            if let Ok(classic) = key.parse::<age::x25519::Recipient>() {
                recipients.keys.push(Arc::new(classic));
            } else if let Ok(post_quantum) = key.parse::<age::pq::Recipient>() {
                recipients.keys.push(Arc::new(post_quantum));
            } else {
                return Err("use public keys that start with age1; `age-keygen -y FILE` prints them".to_owned());
            }
        }
        // age rejects a mix of classic and post-quantum keys.
        recipients.encryptor().map_err(|error| error.to_string())?;
        Ok(recipients)
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Identifies the keys, so that a leader notices when they change.
    pub fn fingerprint(&self) -> Option<String> {
        if self.is_empty() { None } else { Some(format!("{:016x}", self.hash)) }
    }

    /// Returns the fingerprint as a number, or 0 without keys.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the file that these parts form, encrypted if there is a recipient.
    pub fn encrypt(&self, mut parts: impl BackupParts) -> impl BackupParts {
        if self.is_empty() {
            return parts.left_stream();
        }
        let encrypted = async_stream::try_stream! {
            let ciphertext = Buffer::default();
            let mut writer = self.encryptor()?.wrap_output(ciphertext.clone())?;
            while let Some(part) = parts.next().await {
                writer.write_all(&part?)?;
                yield ciphertext.drain();
            }
            writer.finish()?;
            yield ciphertext.drain();
        };
        Box::pin(encrypted).right_stream()
    }

    fn encryptor(&self) -> io::Result<Encryptor> {
        let keys = self.keys.iter().map(|key| key.as_ref() as &dyn age::Recipient);
        Encryptor::with_recipients(keys).map_err(io::Error::other)
    }
}

impl fmt::Debug for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} recipients", self.keys.len())
    }
}

/// A shared buffer. age takes ownership of one clone and writes the ciphertext to it, and the
/// stream drains the other clone.
#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Buffer {
    fn drain(&self) -> Bytes {
        std::mem::take(&mut *self.0.lock()).into()
    }
}

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The private keys to decrypt with.
#[derive(Clone, Default)]
pub struct Identities {
    keys: Arc<Vec<Box<dyn age::Identity + Send + Sync>>>,
    rejects_plaintext: bool,
}

impl Identities {
    /// Reads a file as `age-keygen` writes it. It may have several keys.
    pub fn read(path: &Path, allows_plaintext: bool) -> Result<Self, Error> {
        let read = || {
            let lines = Vec::from_iter(text::trimmed_lines(&text::read_to_string(path)?)).join("\n");
            let keys = IdentityFile::from_buffer(lines.as_bytes())?.into_identities().map_err(io::Error::other)?;
            if keys.is_empty() {
                return Err(io::Error::other("it has no key; use the file that `age-keygen` has written"));
            }
            Ok(keys)
        };
        let keys = read().map_err(|error| Error::file("read the private key in", &typed_path::shown(path), error))?;
        Ok(Identities { keys: Arc::new(keys), rejects_plaintext: !allows_plaintext })
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Rejects an unencrypted file if the operator expects encrypted files, because an attacker
    /// needs no key to forge an unencrypted file.
    pub fn accept_plaintext(&self, url: &Path) -> Result<(), Error> {
        if self.rejects_plaintext { Err(Error::Plaintext(url.to_owned())) } else { Ok(()) }
    }

    /// Whether private keys were given, but none of them fits the file that begins with `start`.
    pub(crate) fn lacks_key_for(&self, start: &[u8]) -> bool {
        !self.is_empty() && check(start, self).is_none()
    }

    /// Returns the plaintext of a file, or `None` if the file is not encrypted. Reading the
    /// plaintext fails where the file was altered or truncated.
    pub(crate) fn decrypt<R: BufRead>(&self, mut file: R) -> io::Result<Option<impl Read + use<R>>> {
        let start = file.fill_buf()?;
        if start.starts_with(ARMOR_MAGIC) {
            return Err(io::Error::other("it is encrypted with `age --armor`; decrypt it with `age --decrypt` first"));
        }
        if !start.starts_with(MAGIC) {
            return Ok(None);
        }
        let keys = self.keys.iter().map(|key| key.as_ref() as &dyn age::Identity);
        match Decryptor::new_buffered(file).and_then(|decryptor| decryptor.decrypt(keys)) {
            Ok(plaintext) => Ok(Some(plaintext)),
            Err(DecryptError::NoMatchingKeys) if self.keys.is_empty() => {
                Err(io::Error::other("it is encrypted; add --identity with the private key file"))
            }
            Err(DecryptError::NoMatchingKeys) => {
                Err(io::Error::other("it is encrypted, and none of the keys in --identity can decrypt it"))
            }
            Err(error) => Err(io::Error::other(format!("its header is corrupt: {error}"))),
        }
    }
}

impl fmt::Debug for Identities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} identities", self.keys.len())
    }
}

/// Returns whether an encrypted file is intact. Returns `None` if its header is valid, but none of
/// the private keys can decrypt the file.
pub fn check(file: impl BufRead, identities: &Identities) -> Option<bool> {
    let keys = identities.keys.iter().map(|key| key.as_ref() as &dyn age::Identity);
    match Decryptor::new_buffered(file).and_then(|decryptor| decryptor.decrypt(keys)) {
        Ok(mut plaintext) => Some(io::copy(&mut plaintext, &mut io::sink()).is_ok()),
        Err(DecryptError::NoMatchingKeys) => None,
        Err(_) => Some(false),
    }
}
