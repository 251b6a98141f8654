//! Derives the members and this member's peer URLs from etcd's `--initial-*` settings.
//!
//! etcd reads those settings only at its first start. So once a member has a store (its data on
//! disk), the settings may be stale or absent.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use raftkv_backup::etcd_snapshot;
use raftkv_data_dir::etcd_directory;

use super::input::Values;
use super::urls::{Url, join};

pub const PEER_PORT: u16 = 2380;

/// etcd treats its default list as unset, whatever the member's name is.
const DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

pub struct InitialCluster {
    /// The peer URLs by name. etcd allows any order, but raftkv needs the same on all members.
    pub members: BTreeMap<String, Vec<Url>>,
    /// This member's peer URLs. If the list is empty, the member keeps its previous URLs.
    pub own_urls: Vec<Url>,
    pub may_bootstrap: bool,
}

impl InitialCluster {
    /// Reads the settings of the member `name`. Inconsistent settings are an error, unless the
    /// member already has a store.
    pub fn new(values: &Values, name: &str, has_store: impl Fn() -> bool) -> Result<Self, String> {
        let may_bootstrap = match values.get("initial-cluster-state") {
            None => true,
            Some(state) if state.text == "new" => true,
            Some(state) if state.text == "existing" => false,
            Some(state) => return Err(state.invalid("use new or existing")),
        };
        let members = initial_cluster(values)?;
        if !may_bootstrap && members.len() < 2 && !has_store() {
            return Err(
                "--initial-cluster-state is existing, but the data directory has no data, and --initial-cluster names \
                 no other member to join; check --data-dir"
                    .to_owned(),
            );
        }
        let mut advertised =
            Vec::from_iter(Url::list(values, "initial-advertise-peer-urls")?.into_iter().map(Url::dialed));
        advertised.sort();
        let own_urls = match members.get(name) {
            Some(listed) if advertised.is_empty() || are_equivalent(listed, &advertised) => listed.clone(),
            Some(listed) if !has_store() => {
                let [listed, advertised] = [listed, &advertised].map(|urls| join(urls, ","));
                return Err(format!(
                    "--initial-cluster lists {name:?} at {listed}, but --initial-advertise-peer-urls is {advertised}; \
                     make them match"
                ));
            }
            None if !members.is_empty() && !has_store() => {
                let names = join(members.keys(), ", ");
                return Err(format!("--name is {name:?}, but --initial-cluster has only {names}; correct one of them"));
            }
            // From here on, `--initial-cluster` is unset or stale.
            _ if !advertised.is_empty() => advertised,
            // With `--listen-peer-urls`, the member might not listen at the default URL, so it
            // keeps its previous URLs.
            _ if values.get("listen-peer-urls").is_some() && has_store() => Vec::new(),
            _ => vec![Url::localhost(PEER_PORT)],
        };
        Ok(InitialCluster { members, own_urls, may_bootstrap })
    }
}

/// Returns the peer URLs of the member `name` from the etcd database that a migration has left
/// behind. The list is empty if there is no such database.
pub fn urls_in_etcd(data_dir: &Path, name: &str) -> Result<Vec<Url>, String> {
    let mut databases = etcd_directory::renamed(data_dir).map(|member| etcd_directory::database(&member));
    let Some(database) = databases.find(|path| path.is_file()) else { return Ok(Vec::new()) };
    let failed = |why: String| {
        format!("cannot read this member's URLs from {}: {why}; set --initial-advertise-peer-urls", database.display())
    };
    let members = etcd_snapshot::read_members(&database).map_err(|error| failed(error.to_string()))?;
    let urls = members.into_iter().find(|member| member.name == name).map(|own| own.peer_urls).unwrap_or_default();
    urls.iter().map(|url| Url::parse(url).map(Url::dialed).map_err(|why| failed(why.into()))).collect()
}

/// Parses `--initial-cluster`, such as `a=http://kv1:2380,b=http://kv2:2380`. A name may repeat.
fn initial_cluster(values: &Values) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let mut members = BTreeMap::<_, Vec<_>>::new();
    if let Some(list) = values.get("initial-cluster")
        && list.text != DEFAULT_CLUSTER
    {
        for entry in list.text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let (name, url) = entry.split_once('=').ok_or_else(|| list.invalid("use NAME=URL, separated by commas"))?;
            let urls = members.entry(name.to_owned()).or_default();
            urls.push(Url::parse(url).map_err(|why| list.invalid(why))?.dialed());
            urls.sort();
        }
    }
    Ok(members)
}

/// Returns whether each advertised URL is listed.
///
/// As in etcd, one list may have host names, and the other their addresses.
fn are_equivalent(listed: &[Url], advertised: &[Url]) -> bool {
    let resolve = |url: &Url| -> Vec<SocketAddr> {
        format!("{}:{}", url.host, url.port).to_socket_addrs().into_iter().flatten().collect()
    };
    let is_listed = |url: &Url| listed.iter().flat_map(resolve).any(|address| resolve(url).contains(&address));
    listed == advertised || advertised.iter().all(is_listed)
}
