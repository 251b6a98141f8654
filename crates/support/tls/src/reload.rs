//! Reloads a secret or a certificate when its files change. A failed reload keeps the old content.

use std::mem;

use crate::error::Error;
use crate::sources::CredentialSource;

/// Why the sources are read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// A periodic poll. A file may be half written, so new content counts only once two polls in a
    /// row return it.
    Poll,
    /// A signal from the operator, who has finished writing the files.
    Signal,
}

/// The outcome of [`Keyring::reload`](crate::Keyring::reload).
#[derive(Debug, Default)]
pub struct Reload {
    pub has_changed: bool,
    /// The failures that the previous reload did not have. Their sources keep the old content.
    pub new_errors: Vec<Error>,
    /// The messages of all failures, new or not.
    pub failures: Vec<String>,
}

/// The last valid content of one source.
pub(crate) struct Reloadable<S: CredentialSource> {
    pub content: S::Content,
    /// `None` if the source can be read only once.
    source: Option<S>,
    last_read: LastRead<S::Content>,
}

/// What the last read of a source has returned.
enum LastRead<T> {
    /// The content that is in use.
    InUse,
    /// New content, which the next poll must return again.
    Unconfirmed(T),
    /// An error with this message.
    Failed(String),
}

impl<S: CredentialSource> Reloadable<S> {
    /// Reads a source for the first time.
    pub fn load(source: S) -> Result<Self, Error> {
        let is_reloadable = source.is_reloadable();
        let content = source.load()?;
        Ok(Reloadable { content, source: is_reloadable.then_some(source), last_read: LastRead::InUse })
    }

    /// Returns content that never changes.
    #[cfg(any(debug_assertions, feature = "testing"))]
    pub fn fixed(content: S::Content) -> Self {
        Reloadable { content, source: None, last_read: LastRead::InUse }
    }

    /// Reads the source again, and records a change or a failure in `outcome`.
    pub fn reload(&mut self, trigger: Trigger, outcome: &mut Reload) {
        let Some(source) = &self.source else { return };
        let previous_read = mem::replace(&mut self.last_read, LastRead::InUse);
        match source.reload(&self.content) {
            Ok(content) if content == self.content => {}
            Ok(content) => {
                let is_confirmed = matches!(previous_read, LastRead::Unconfirmed(previous) if previous == content);
                if is_confirmed || trigger == Trigger::Signal {
                    self.content = content;
                    outcome.has_changed = true;
                } else {
                    self.last_read = LastRead::Unconfirmed(content);
                }
            }
            Err(error) => {
                let message = error.to_string();
                let is_repeated = matches!(previous_read, LastRead::Failed(previous) if previous == message);
                if !is_repeated {
                    outcome.new_errors.push(error);
                }
                outcome.failures.push(message.clone());
                self.last_read = LastRead::Failed(message);
            }
        }
    }
}
