//! Reads etcd's flags, variables and configuration file, with etcd's syntax and precedence.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Display;

use raftkv_base::message::excerpt;
use serde::Deserialize;
use yaml_serde::Value as Yaml;

use super::table::{EtcdSetting, SETTINGS};
use crate::file::{self, empty_file_error};
use crate::kind::reject_empty;
use crate::sources::Variables;
use crate::values::boolean;
use crate::{DeferredLogLine, sources};

/// The settings that select the data directory or the cluster. etcd takes an empty value for the
/// default, with which the member would start an empty store after a failed substitution.
const NEVER_EMPTY: [&str; 3] = ["name", "data-dir", "initial-cluster"];

/// The YAML parser has no option to limit the nesting, and its time grows with the square of it.
const BRACKETS_MAX: usize = 500;

/// What the command line asks for.
pub enum EtcdInvocation {
    Serve(Values),
    Help,
    Version,
}

/// The settings that the operator has set, by their names in `table.rs`.
#[derive(Default)]
pub struct Values(BTreeMap<&'static str, SettingValue>);

pub struct SettingValue {
    pub setting: &'static EtcdSetting,
    /// Never empty. A boolean is `true` or `false`, and a list has commas.
    pub text: String,
    /// The flag, the variable or the key, as the operator wrote it.
    pub place: String,
}

impl SettingValue {
    pub fn is_default(&self) -> bool {
        self.text == self.setting.default
    }

    /// Returns an error message about this value.
    pub fn invalid(&self, advice: impl Display) -> String {
        format!("{} is {:?}: {advice}", self.place, self.text)
    }
}

impl Values {
    pub fn get(&self, name: &str) -> Option<&SettingValue> {
        assert!(EtcdSetting::find(name).is_some(), "the table lacks {name}");
        self.0.get(name)
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name).map(|value| value.text.as_str())
    }

    /// Returns a setting if it is set to anything but `false`.
    pub fn enabled(&self, name: &str) -> Option<&SettingValue> {
        self.get(name).filter(|value| value.text != "false")
    }

    /// Returns a setting if it is a positive number. For etcd, 0 stands for the default, and a
    /// negative number for no limit.
    pub fn number(&self, name: &str) -> Result<Option<u64>, String> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let number: i128 = value.text.replace('_', "").parse().map_err(|_| value.invalid("use an integer"))?;
        if number <= 0 {
            return Ok(None);
        }
        Ok(Some(number.try_into().unwrap_or(u64::MAX)))
    }

    pub fn remove(&mut self, name: &str) -> Option<SettingValue> {
        self.0.remove(name)
    }

    pub fn iter(&self) -> impl Iterator<Item = &SettingValue> {
        self.0.values()
    }

    /// Sets a value. As in etcd, an empty one stands for the default.
    fn set(&mut self, setting: &'static EtcdSetting, text: &str, place: String) -> Result<(), String> {
        let mut value = SettingValue { setting, text: text.to_owned(), place };
        if setting.is_boolean {
            value.text = boolean(text).map_err(|why| value.invalid(why))?.to_string();
        }
        if text.is_empty() {
            self.0.remove(setting.name);
        } else {
            self.0.insert(setting.name, value);
        }
        Ok(())
    }
}

/// Reads all sources. As in etcd, a configuration file replaces all flags and variables.
pub fn read(
    flags: &[String],
    variables: &Variables,
    notices: &mut Vec<DeferredLogLine>,
) -> Result<EtcdInvocation, String> {
    let mut values = match read_flags(flags)? {
        EtcdInvocation::Serve(values) => values,
        request @ (EtcdInvocation::Help | EtcdInvocation::Version) => return Ok(request),
    };
    for (name, variable) in read_variables(variables, notices)?.0 {
        if let Some(flag) = values.get(name)
            && flag.text != variable.text
        {
            return Err(format!("{} and {} have different values; remove one of them", flag.place, variable.place));
        }
        values.0.entry(name).or_insert(variable);
    }

    let Some(SettingValue { text: path, .. }) = values.remove("config-file") else {
        for name in NEVER_EMPTY.into_iter().filter(|name| values.get(name).is_none()) {
            let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
            variables.get(OsStr::new(&variable)).map_or(Ok(()), |text| reject_empty(&variable, text))?;
        }
        return Ok(EtcdInvocation::Serve(values));
    };
    let file = read_file(&path, notices)?;
    // The file replaces etcd's flags and variables, so only raftkv's can name the data directory.
    if file.0.is_empty() && sources::named_data_dir(variables).is_none() {
        return Err(empty_file_error(path.as_ref()));
    }
    for value in values.iter() {
        if file.text(value.setting.name) == Some(&value.text) {
            continue;
        }
        let problem = format!("{} has no effect, because {path} replaces all flags and variables", value.place);
        if value.setting.is_security && !value.is_default() {
            return Err(format!("{problem}; move it into that file, or remove it"));
        }
        notices.push(DeferredLogLine::Warning(problem));
    }
    Ok(EtcdInvocation::Serve(file))
}

/// Reads flags as Go does: with one or two dashes, and a boolean takes a value only after `=`.
fn read_flags(flags: &[String]) -> Result<EtcdInvocation, String> {
    let mut values = Values::default();
    let mut words = flags.iter().map(String::as_str);
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--").or(word.strip_prefix('-')) else {
            return Err(format!(
                "{word:?} is not a flag; write a boolean as --flag=false. Subcommands such as grpc-proxy are not \
                 supported"
            ));
        };
        let (name, attached) = match flag.split_once('=') {
            Some((name, text)) => (name, Some(text)),
            None => (flag, None),
        };
        let setting = match name {
            "h" | "help" => return Ok(EtcdInvocation::Help),
            "version" => return Ok(EtcdInvocation::Version),
            _ => EtcdSetting::find(name).ok_or_else(|| unknown_flag(name))?,
        };
        let text = match attached {
            Some(text) => text,
            None if setting.is_boolean => "true",
            None => words.next().ok_or_else(|| format!("--{name} needs a value"))?,
        };
        if NEVER_EMPTY.contains(&setting.name) {
            reject_empty(&format!("--{name}"), text.as_ref())?;
        }
        values.set(setting, text, format!("--{name}"))?;
    }
    Ok(EtcdInvocation::Serve(values))
}

fn unknown_flag(name: &str) -> String {
    const TYPOS_MAX: usize = 2;
    let distance = |setting: &&EtcdSetting| strsim::damerau_levenshtein(name, setting.name);
    match SETTINGS.iter().min_by_key(distance).filter(|setting| distance(setting) <= TYPOS_MAX) {
        Some(similar) => format!("etcd has no flag --{name}; did you mean --{}?", similar.name),
        None => {
            format!("etcd has no flag --{name}; see `raftkv etcd --help`. Set raftkv's own flags as RAFTKV_* variables")
        }
    }
}

/// A variable whose name begins with `ETCD_`, and that is not empty.
pub struct Variable<'a> {
    pub name: &'a str,
    pub setting: Option<&'static EtcdSetting>,
    /// `None` if it is not valid UTF-8.
    text: Option<&'a str>,
}

/// Returns etcd's variables, sorted by name.
pub fn etcd_variables(variables: &Variables) -> Vec<Variable<'_>> {
    let mut found = Vec::new();
    for (name, text) in variables.iter().filter(|(_, text)| !text.is_empty()) {
        if let Some(name) = name.to_str()
            && let Some(flag) = name.strip_prefix("ETCD_")
        {
            let setting = EtcdSetting::find(&flag.to_ascii_lowercase().replace('_', "-"));
            found.push(Variable { name, setting, text: text.to_str() });
        }
    }
    found.sort_by_key(|variable| variable.name);
    found
}

/// Reads the `ETCD_*` variables. An unknown variable causes only a warning, because Kubernetes
/// injects such variables for a Service named etcd.
fn read_variables(variables: &Variables, notices: &mut Vec<DeferredLogLine>) -> Result<Values, String> {
    let mut values = Values::default();
    let mut unknown = Vec::new();
    for Variable { name, setting, text } in etcd_variables(variables) {
        match (setting, text) {
            (Some(setting), Some(text)) => values.set(setting, text, name.to_owned())?,
            (Some(_), None) => return Err(format!("{name} is not valid UTF-8")),
            (None, _) => unknown.push(name),
        }
    }
    if !unknown.is_empty() {
        notices.push(DeferredLogLine::Warning(format!("ignoring {}: etcd has no such setting", unknown.join(", "))));
    }
    Ok(values)
}

fn read_file(path: &str, notices: &mut Vec<DeferredLogLine>) -> Result<Values, String> {
    let document = read_yaml(path, notices)?;
    let mut values = Values::default();
    for (key, value) in entries(&document, path)? {
        let place = format!("{key} in {path}");
        if let Some(prefixes) = section_prefixes(&key) {
            read_section(&key, value, prefixes, path, &mut values)?;
        } else if let Some(setting) = EtcdSetting::find(&key) {
            let text = to_text(value, &place)?;
            if !text.is_empty() {
                values.set(setting, &text, place)?;
            } else if setting.name == "data-dir" {
                // This is no error, because etcd's sample file has that line.
                notices.push(DeferredLogLine::Warning(format!("{place} is empty; using the default directory")));
            }
        } else if value.is_mapping() {
            return Err(format!("{place} is an unknown section; correct or remove it"));
        } else {
            notices.push(DeferredLogLine::Warning(format!("ignoring {place}: etcd has no such setting")));
        }
    }
    Ok(values)
}

/// Reads the first document of a file. Like etcd, it converts YAML to JSON, where the last of two
/// equal keys counts.
fn read_yaml(path: &str, notices: &mut Vec<DeferredLogLine>) -> Result<Yaml, String> {
    let text = file::read_text(path.as_ref())?;
    if text.matches(['[', '{']).count() > BRACKETS_MAX {
        return Err(format!("{path} has more than {BRACKETS_MAX} opening brackets; check that it is the right file"));
    }
    let invalid = |error| format!("{path} is not valid YAML: {error}");
    let mut documents = yaml_serde::Deserializer::from_str(&text).map(serde_json::Value::deserialize);
    let json = documents.next().transpose().map_err(invalid)?;
    if documents.any(|document| !matches!(document, Ok(serde_json::Value::Null))) {
        notices.push(DeferredLogLine::Warning(format!("ignoring the lines after `---` in {path}, as etcd does")));
    }
    let mut document = yaml_serde::to_value(json).map_err(invalid)?;
    document.apply_merge().map_err(invalid)?;
    Ok(document)
}

/// Adds the settings of a section, such as `peer-transport-security`, to `values`.
fn read_section(name: &str, section: &Yaml, prefixes: &[&str], path: &str, values: &mut Values) -> Result<(), String> {
    for (key, value) in entries(section, &format!("{name} in {path}"))? {
        let place = format!("{name}.{key} in {path}");
        let text = to_text(value, &place)?;
        if text.is_empty() {
            continue;
        }
        match prefixes.iter().find_map(|prefix| EtcdSetting::find(&format!("{prefix}{key}"))) {
            Some(setting) => values.set(setting, &text, place)?,
            None => return Err(format!("{place} is not supported; correct or remove it")),
        }
    }
    Ok(())
}

/// Returns the prefixes that turn the keys of a section into the names of flags.
///
/// For example, `cert-file` in `peer-transport-security` is `--peer-cert-file`.
fn section_prefixes(key: &str) -> Option<&'static [&'static str]> {
    match key {
        "client-transport-security" => Some(&["", "client-cert-"]),
        "peer-transport-security" => Some(&["peer-", "peer-cert-"]),
        "socket-options" => Some(&["socket-"]),
        _ => None,
    }
}

/// Returns the entries of a mapping, with keys in lower case, because etcd ignores their case.
fn entries<'a>(mapping: &'a Yaml, place: &str) -> Result<Vec<(String, &'a Yaml)>, String> {
    let entries = match mapping {
        Yaml::Null => Some(Vec::new()),
        Yaml::Mapping(entries) => {
            entries.iter().map(|(key, value)| Some((excerpt(key.as_str()?).to_ascii_lowercase(), value))).collect()
        }
        _ => None,
    };
    entries.ok_or_else(|| format!("{place} must have YAML lines like `key: value`"))
}

/// Returns a value as a flag would have it.
fn to_text(value: &Yaml, place: &str) -> Result<String, String> {
    match value {
        Yaml::Null => Ok(String::new()),
        Yaml::String(text) => Ok(text.clone()),
        // Helm writes a large integer as 8.589934592e+09. An `f64` prints it without an exponent.
        Yaml::Number(number) => match number.as_f64() {
            Some(float) if number.is_f64() => Ok(float.to_string()),
            _ => Ok(number.to_string()),
        },
        Yaml::Bool(is_on) => Ok(is_on.to_string()),
        Yaml::Sequence(items) => {
            Ok(items.iter().map(|item| to_text(item, place)).collect::<Result<Vec<_>, _>>()?.join(","))
        }
        Yaml::Mapping(_) | Yaml::Tagged(_) => Err(format!("{place} must be a plain value or a list")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_saved(yaml: &[u8]) -> (Values, Vec<DeferredLogLine>) {
        let (file, mut notices) = (tempfile::NamedTempFile::new().unwrap(), Vec::new());
        std::fs::write(&file, yaml).unwrap();
        (read_file(file.path().to_str().unwrap(), &mut notices).unwrap(), notices)
    }

    #[test]
    fn yaml_is_read_as_etcd_reads_it() {
        let utf16 =
            Vec::from_iter("\u{feff}quota-backend-bytes: 8000000\r\n".encode_utf16().flat_map(u16::to_le_bytes));
        for yaml in [
            &b"quota-backend-bytes: 1\nquota-backend-bytes: 8000000\n"[..],
            b"quota-backend-bytes: 8e+06",
            b"quota-backend-bytes: 8.0e+06",
            b"Quota-Backend-Bytes: 8_000_000",
            b"---\nquota-backend-bytes: 8000000\n---\n",
            b"<<: {quota-backend-bytes: 8000000}",
            &utf16,
        ] {
            let (values, notices) = read_saved(yaml);
            assert_eq!(values.number("quota-backend-bytes"), Ok(Some(8_000_000)), "{}", yaml.escape_ascii());
            assert!(notices.is_empty(), "{notices:?}");
        }
    }

    #[test]
    fn second_yaml_document_gets_a_warning() {
        let (values, notices) = read_saved(b"name: a\n---\nname: b\n");
        assert_eq!(values.text("name"), Some("a"));
        assert!(format!("{notices:?}").contains("after `---`"), "{notices:?}");
    }

    #[test]
    fn empty_name_directory_or_cluster_is_refused() {
        let error = |flags: &[&str], variable: &str| {
            let flags = Vec::from_iter(flags.iter().map(ToString::to_string));
            read(&flags, &[(variable.into(), "".into())].into(), &mut Vec::new()).err().unwrap_or_default()
        };
        for variable in ["ETCD_NAME", "ETCD_DATA_DIR", "ETCD_INITIAL_CLUSTER"] {
            assert!(error(&[], variable).starts_with(&format!("{variable} is empty")));
            assert_eq!(error(&["--name=a", "--data-dir=a", "--initial-cluster=a"], variable), "");
        }
        assert!(error(&["--data-dir="], "ETCD_LOG_LEVEL").starts_with("--data-dir is empty"));
        assert!(format!("{:?}", read_saved(b"data-dir: ~").1).contains("using the default directory"));
    }
}
