//! Rejects environment variables that nearly match a setting. A misspelled variable would otherwise
//! be ignored, and with it a protection such as the encryption of backups.
//!
//! Other unknown variables are no error, because scripts and Kubernetes use the same prefix.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};

const PREFIX: &str = "RAFTKV_";

/// A variable is similar to a setting if it has at most one typo for this many characters.
const CHARS_PER_TYPO: usize = 4;

/// A variable also resembles a setting if it matches the end of the setting's name, and has at
/// least this length. For example, RECIPIENTS is long enough, but VERSION is not.
const SUFFIX_CHARS_MIN: usize = 9;

/// The environment, by name.
pub type Variables = HashMap<OsString, OsString>;

/// Fails if a variable looks like a misspelling of one of this command's `settings`. `known` lists
/// the variables of all commands, which are always accepted.
pub fn reject_typos(variables: &Variables, settings: &[String], known: &[String]) -> Result<(), String> {
    for (name, value) in variables {
        let name = name.to_string_lossy().into_owned();
        // An empty variable counts as unset.
        if value.is_empty() || known.contains(&name) || is_service_link(&name, value) {
            continue;
        }
        let candidates = settings.iter().filter_map(|setting| Some((distance(&name, setting)?, setting)));
        if let Some((_, setting)) = candidates.min() {
            return Err(format!("unknown variable {name}; did you mean {setting}? Rename or unset it"));
        }
    }
    Ok(())
}

/// Returns the edit distance between a variable and a setting, if they are similar.
fn distance(variable: &str, setting: &str) -> Option<usize> {
    let variable = variable.to_uppercase().replace('-', "_");
    let variable = variable.strip_prefix(PREFIX)?;
    let setting = setting.strip_prefix(PREFIX)?;
    let distance = strsim::damerau_levenshtein(variable, setting);
    let is_suffix = variable.len() >= SUFFIX_CHARS_MIN && setting.ends_with(variable);
    let adds_file = variable.strip_suffix("_FILE") == Some(setting);
    // For example, BACKUP_TARGET or BACKUP_URL.
    let may_mean_target = setting == "BACKUP_TO" && variable.starts_with("BACKUP_");
    (distance <= setting.len() / CHARS_PER_TYPO || is_suffix || adds_file || may_mean_target).then_some(distance)
}

/// Whether Kubernetes injected this variable for a Service whose name starts with `raftkv`, like
/// `RAFTKV_PORT=tcp://10.0.0.5:9121` or `RAFTKV_PEER_SERVICE_HOST`.
pub fn is_service_link(variable: &str, value: &OsStr) -> bool {
    let value = value.to_string_lossy();
    let has_scheme = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    (variable.ends_with("_PORT") && has_scheme) || ["_SERVICE_", "_PORT_"].iter().any(|part| variable.contains(part))
}
