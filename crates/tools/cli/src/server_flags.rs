//! Suggests `--endpoints` if a client command gets the address flags of a server.
//!
//! After `raftkv --port 12380`, users try `raftkv get --port 12380`. clap would tell them to pass
//! `--port` as a key.

use std::ffi::OsString;
use std::net::Ipv6Addr;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use hyper::Uri;

use crate::arguments::DEFAULT_COMMAND;
use crate::client::DEFAULT_ENDPOINT;

/// The flags with which users try to select a server. `--host` comes from other databases.
const ADDRESS_FLAGS: [&str; 6] = ["port", "host", "listen", "advertise-client", "cluster", "data-dir"];

/// Replaces clap's tips if an address flag has caused the error. `args` are normalized, so
/// `args[1]` is the command.
pub fn suggest_endpoints(mut error: clap::Error, definition: &Command, args: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(unexpected)) = error.get(ContextKind::InvalidArg) else { return error };
    if error.kind() != ErrorKind::UnknownArgument {
        return error;
    }
    let words = Vec::from_iter(args.iter().filter_map(|arg| arg.to_str()).take_while(|word| *word != "--"));
    let has_flag = |name: &str| flag_value(&words, name).is_some();
    let command = if args[1] == DEFAULT_COMMAND && ADDRESS_FLAGS.into_iter().any(has_flag) {
        // In `raftkv --port 12380 get k`, the flag selects `serve`, and `get` is unexpected.
        definition.find_subcommand(unexpected)
    } else if unexpected.starts_with('-') && ADDRESS_FLAGS.contains(&unexpected.trim_start_matches('-')) {
        definition.find_subcommand(&args[1])
    } else {
        None
    };
    let Some(command) = command else { return error };
    let Some(flag) = command.get_arguments().find(|arg| arg.get_id() == "endpoints") else { return error };

    let endpoints = endpoints(&words).unwrap_or_else(|| vec!["HOST:PORT".to_owned()]);
    let usage = if flag.is_positional() {
        let urls = Vec::from_iter(endpoints.iter().map(|endpoint| with_scheme(endpoint)));
        format!("raftkv {} {}", command.get_name(), urls.join(" "))
    } else {
        format!("--endpoints {}", endpoints.join(","))
    };
    let mut tips = vec![format!("to select a server, use '{usage}'").into()];
    if has_flag("cluster") {
        tips.push("a client connects to a member's --port, not to its peer URL in --cluster".into());
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    // Remove the usage line, too. It would show the flag that clap has guessed, or `serve`.
    error.remove(ContextKind::SuggestedArg);
    error.remove(ContextKind::Usage);
    error
}

/// Returns the client addresses of the servers that the flags describe, if they are valid.
fn endpoints(words: &[&str]) -> Option<Vec<String>> {
    let value = |name| flag_value(words, name);
    if let Some(urls) = value("advertise-client").filter(|urls| !urls.is_empty()) {
        return Some(urls.split(',').map(str::to_owned).collect());
    }
    let (default_host, default_port) = host_and_port(DEFAULT_ENDPOINT)?;
    let port = match value("port") {
        Some(port) => port.parse().ok()?,
        None => default_port?,
    };
    if let Some(address) = value("listen").or(value("host")) {
        let (host, own_port) = host_and_port(address)?;
        return Some(vec![format!("{host}:{}", own_port.unwrap_or(port))]);
    }
    if let Some(members) = value("cluster") {
        let mut endpoints = Vec::new();
        for urls in members.split(',') {
            let (host, _peer_port) = host_and_port(urls.split('+').next()?)?;
            endpoints.push(format!("{host}:{port}"));
        }
        endpoints.dedup();
        return Some(endpoints);
    }
    if value("port").is_some() { Some(vec![format!("{default_host}:{port}")]) } else { None }
}

/// Returns the value of a flag: `None` if the flag is absent, and `""` if it has no value.
fn flag_value<'a>(words: &[&'a str], name: &str) -> Option<&'a str> {
    let flag = format!("--{name}");
    let position = words.iter().rposition(|word| word.split('=').next() == Some(&flag))?;
    if let Some((_, attached)) = words[position].split_once('=') {
        return Some(attached);
    }
    match words.get(position + 1) {
        Some(next) if !next.starts_with('-') => Some(next),
        _ => Some(""),
    }
}

/// Splits an address or a URL. A wildcard address becomes loopback, which a client can connect to.
fn host_and_port(address: &str) -> Option<(String, Option<u16>)> {
    let is_bare_ipv6 = address.parse::<Ipv6Addr>().is_ok();
    let address = if is_bare_ipv6 { format!("[{address}]") } else { address.to_owned() };
    let uri: Uri = address.parse().ok()?;
    let host = match uri.host()? {
        "0.0.0.0" => "127.0.0.1",
        "[::]" => "[::1]",
        host => host,
    };
    Some((host.to_owned(), uri.port_u16()))
}

fn with_scheme(endpoint: &str) -> String {
    if endpoint.contains("://") { endpoint.to_owned() } else { format!("http://{endpoint}") }
}
