//! Reads passwords. They never come from an argument, which other users can see with `ps`.

use std::env;
use std::io::{self, IsTerminal};
use std::path::Path;

use raftkv_base::{text, typed_path};
use raftkv_config::kind::reject_empty;

use crate::error::{CommandError, Result};

/// Where a password comes from: a file, or else a variable, or else a prompt.
pub struct PasswordSource<'a> {
    pub file: Option<&'a Path>,
    /// The flag that names the file.
    pub flag: &'a str,
    pub variable: &'a str,
}

impl PasswordSource<'_> {
    /// Returns the current password of a user.
    pub fn read(&self, user: &str) -> Result<String> {
        match self.stored()? {
            Some(password) => Ok(password),
            None => self.prompt(&format!("Password of {user}: ")),
        }
    }

    /// Returns a new password for a user. The prompt asks twice.
    pub fn read_new(&self, user: &str) -> Result<String> {
        if let Some(password) = self.stored()? {
            return Ok(password);
        }
        let password = self.prompt(&format!("New password of {user}: "))?;
        if password != self.prompt("Repeat the password: ")? {
            return Err(CommandError::usage("the passwords differ; run the command again"));
        }
        Ok(password)
    }

    /// Returns the password from the file, or else from the variable.
    fn stored(&self) -> Result<Option<String>> {
        let Some(file) = self.file else { return variable(self.variable) };
        let invalid =
            |why: String| CommandError::Usage(format!("--{} {}: {why}", self.flag, typed_path::shown(file).display()));
        let text = text::read_to_string(file).map_err(|error| invalid(error.to_string()))?;
        // `$(cat FILE)` removes only the line feed of a Windows line ending.
        match text.lines().next().map(|line| line.trim_end_matches('\r')) {
            None | Some("") => Err(invalid("the first line is empty; put the password there".to_owned())),
            Some(line) => Ok(Some(line.to_owned())),
        }
    }

    fn prompt(&self, prompt: &str) -> Result<String> {
        let missing =
            |why: &str| CommandError::Usage(format!("no password: {why}; use --{} or {}", self.flag, self.variable));
        // A script must fail instead of waiting for input.
        if !io::stderr().is_terminal() {
            return Err(missing("there is no terminal for a prompt"));
        }
        let password = rpassword::prompt_password(prompt).map_err(|error| missing(&error.to_string()))?;
        if password.is_empty() { Err(missing("the input was empty")) } else { Ok(password) }
    }
}

/// Returns a confidential variable. An error never shows it.
///
/// An empty variable is an error. If an empty `RAFTKV_TOKEN` counted as unset, for example, a
/// client that also has the secret would silently act as root.
pub fn variable(name: &str) -> Result<Option<String>> {
    let Some(value) = env::var_os(name) else { return Ok(None) };
    reject_empty(name, &value).map_err(CommandError::Usage)?;
    if value.as_encoded_bytes().ends_with(b"\r") {
        return Err(CommandError::Usage(format!("{name} ends with a carriage return; remove the Windows line ending")));
    }
    value.into_string().map(Some).map_err(|_| CommandError::Usage(format!("{name} is not valid UTF-8")))
}
