//! Chooses a member's own peer URLs from the flags, the log and the machine's addresses.
//!
//! All machines may get the same member *list* in their flags, so each must find its own *entry* in
//! it. A member with data also has *logged* URLs, those in its log. It keeps them unless it has
//! evidently moved. The functions here do no I/O: the caller collects the facts in [`Machine`].

use std::collections::BTreeSet;

use raftkv_cluster::{Member, MemberId, PeerUrl, format_members};

use super::decision::WaitsFor::Address;
use super::decision::{Blocked, wait};
use crate::options::{StartError, Startup};

/// How this machine can be addressed.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub host_name: String,
    /// Those URLs from the flags and the log that resolve to this machine.
    pub local_urls: BTreeSet<PeerUrl>,
    /// A peer URL with the source address of the route to the join URLs.
    pub routed_url: Option<PeerUrl>,
}

/// A member and its cluster, according to its data directory.
#[derive(Debug, Clone)]
pub struct StoredMember {
    pub id: MemberId,
    /// Whether a restore or a disaster recovery created the directory.
    pub is_restored: bool,
    pub initial_members: Vec<Member>,
    pub members: Vec<Member>,
}

impl StoredMember {
    /// Whether no other member has joined since a restore or a disaster recovery.
    pub fn is_restored_alone(&self) -> bool {
        self.is_restored && self.members.len() == 1
    }
}

impl Startup {
    /// Returns the peer URLs of a member with data.
    pub(super) fn urls_on_resume(&self, known: &StoredMember, machine: &Machine) -> Result<Vec<PeerUrl>, Blocked> {
        let from_flags = self.identify(machine).map(|own| own.urls);
        let Some(logged) = known.members.iter().find(|member| member.id == known.id) else { return from_flags };

        let is_restored_alone = known.is_restored_alone();
        let has_moved = logged.is_at(&self.moved_from);
        if !is_restored_alone && !has_moved {
            self.check_owner(known, logged)?;
        }

        if self.advertise.is_some() {
            return from_flags;
        }
        if self.members.is_empty() && self.join.is_none() {
            return self.check_bindable(&logged.urls, machine);
        }
        if has_moved {
            return from_flags;
        }
        // A backup can be restored on any machine, so the flags decide until other members join.
        if is_restored_alone && (!self.members.is_empty() || logged.urls == [PeerUrl::default()]) {
            return from_flags;
        }
        if from_flags.as_ref().is_ok_and(|urls| self.is_on_other_machine(logged, urls, machine)) {
            return from_flags;
        }
        if machine.find_nonlocal(&logged.urls).is_none() {
            return Ok(logged.urls.clone());
        }

        // The logged address is gone, has not been assigned yet, or belongs to a NAT gateway.
        match from_flags {
            Ok(urls) if machine.find_nonlocal(&urls).is_none() => Ok(urls),
            _ => self.check_bindable(&logged.urls, machine),
        }
    }

    /// Whether the data directory of member `logged` was moved to another machine of the list.
    /// `urls` are those that the flags give this machine.
    fn is_on_other_machine(&self, logged: &Member, urls: &[PeerUrl], machine: &Machine) -> bool {
        if self.members.is_empty() || machine.is_at(&logged.urls) || !machine.is_at(urls) {
            return false;
        }
        if logged.is_at(&self.seeds()) {
            // The flags still have the logged URL. DNS may be stale, so only the machine's own host
            // name or an IP address proves a move.
            urls.iter().any(|url| machine.is_named(url) || !url.has_name())
        } else {
            // With a listen address, the logged URL may belong to a NAT gateway in front of this
            // machine.
            self.listen.is_none()
        }
    }

    /// Checks that the flags refer to this directory's member and cluster.
    ///
    /// The check is lenient, because the list may be out of date. For example, a member that has
    /// rejoined after losing its disk has a new ID, while its flags still have the old one.
    fn check_owner(&self, known: &StoredMember, logged: &Member) -> Result<(), StartError> {
        let is_initial = !known.is_restored && known.initial_members.iter().any(|member| member.id == known.id);
        let is_own_entry = |id| self.members.iter().any(|entry| entry.id == id && entry.is_at(&logged.urls));
        if let Some(id) = self.id
            && is_initial
            && id != known.id
            && !is_own_entry(id)
        {
            return Err(StartError::NotTheOwner { id, owner: known.id });
        }

        let is_listed = |member: &Member| self.members.iter().any(|entry| entry.is_at(&member.urls));
        if !self.members.is_empty() && !known.members.iter().chain(&known.initial_members).any(is_listed) {
            return Err(StartError::AnotherCluster { members: self.format_as_setting(&known.members) });
        }

        // Catch a mix-up of raftexample's two setups: the flags describe a single member on
        // loopback, but the directory belongs to the first member of the three-member cluster. A
        // one-entry list is still allowed if the cluster has grown from one member, or uses network
        // addresses.
        let is_local_single =
            self.is_single() && self.id.is_some_and(is_own_entry) && logged.urls.iter().all(PeerUrl::is_loopback);
        let is_initial_peer = |peer: &Member| peer.id != known.id && known.initial_members.contains(peer);
        if is_initial && is_local_single && known.members.iter().any(is_initial_peer) {
            return Err(StartError::NotSingle { members: format_members(&known.members) });
        }
        Ok(())
    }

    /// Formats `members` as a list that the operator can copy into a setting. Its URLs have the
    /// scheme of this member's own list.
    fn format_as_setting(&self, members: &[Member]) -> String {
        let uses_tls = self.members.iter().flat_map(|member| &member.urls).any(PeerUrl::asks_for_tls);
        let entry = |member: &Member| Vec::from_iter(member.urls.iter().map(|url| url.to_url(uses_tls))).join("+");
        Vec::from_iter(members.iter().map(entry)).join(",")
    }

    /// Returns this member according to the flags alone. Its ID is 0 if they do not imply one.
    pub(super) fn identify(&self, machine: &Machine) -> Result<Member, Blocked> {
        let entry = self.own_entry(machine)?;
        let id = match (entry, self.id) {
            (Some(entry), _) => entry.id,
            (None, Some(id)) => id,
            // A member that starts alone is member 1.
            (None, None) if self.members.is_empty() && self.join.is_none() => MemberId(1),
            (None, None) => MemberId(0),
        };
        let urls = match (&self.advertise, entry, &machine.routed_url) {
            (Some(urls), _, _) => urls.clone(),
            (None, Some(entry), _) => entry.urls.clone(),
            (None, None, _) if !self.members.is_empty() => {
                let name = &machine.host_name;
                let list = format_members(&self.members);
                let why = format!(
                    "no entry of {list} matches the host name {name} or an address of this machine; correct the \
                     list, or set the member ID (--id)"
                );
                return wait(Address, why);
            }
            (None, None, _) if self.join.is_none() => vec![PeerUrl::default()],
            (None, None, Some(routed)) => vec![routed.clone()],
            (None, None, None) => {
                return wait(
                    Address,
                    "there is no route to the cluster yet, or its name cannot be resolved; check the --join URL",
                );
            }
        };
        Ok(Member { id, urls: self.check_bindable(&urls, machine)? })
    }

    /// Finds this member in the list: by ID, advertised URL, host name or local address.
    fn own_entry(&self, machine: &Machine) -> Result<Option<&Member>, Blocked> {
        let matching = |is_own: &dyn Fn(&PeerUrl) -> bool| -> Vec<&Member> {
            self.members.iter().filter(|entry| entry.urls.iter().any(is_own)).collect()
        };
        let advertised = matching(&|url| self.advertise.as_ref().is_some_and(|own| own.contains(url)));
        let named = matching(&|url| machine.is_named(url));
        let local = matching(&|url| machine.local_urls.contains(url));
        // The first criterion with exactly one match decides.
        let found = [&advertised, &named, &local].into_iter().find(|found| found.len() == 1).map(|found| found[0]);

        // If the match relies on DNS, the record may be stale. Then wait instead of failing.
        let relies_on_dns = named.is_empty()
            && local.iter().flat_map(|entry| &entry.urls).any(|url| url.has_name() && !url.is_loopback());
        let reject = |error: StartError| {
            if relies_on_dns {
                wait(Address, format!("{error}; check the DNS records and the member ID"))
            } else {
                Err(error.into())
            }
        };

        let Some(id) = self.id else {
            if found.is_none() && local.len() > 1 {
                return reject(StartError::AmbiguousEntry);
            }
            return Ok(found);
        };
        let by_id = self.members.iter().find(|entry| entry.id == id);
        let has_explicit_address = self.advertise.is_some() || self.listen.is_some();
        // Reject the ID if this machine matches another entry, and lacks the address of the ID's
        // own entry. An explicit address overrides this check.
        if let Some(entry) = by_id
            && let Some(here) = found
            && here != entry
            && !local.contains(&entry)
            && !has_explicit_address
        {
            return reject(StartError::OtherMachine { id, here: here.id });
        }
        self.check_id()?;
        Ok(by_id)
    }

    /// Checks the ID. This needs only the flags, so a program can do it before it creates a data
    /// directory.
    ///
    /// # Errors
    ///
    /// Fails if the ID has no peer URL: it is neither in the member list nor advertised.
    pub fn check_id(&self) -> Result<(), StartError> {
        let Some(id) = self.id else { return Ok(()) };
        let has_default_url = self.members.is_empty() && (self.join.is_some() || id == MemberId(1));
        let has_url = has_default_url || self.advertise.is_some() || self.members.iter().any(|entry| entry.id == id);
        if has_url { Ok(()) } else { Err(StartError::NotListed { id }) }
    }

    /// Returns `urls` if the member can listen for them. Otherwise it must wait for the address.
    fn check_bindable(&self, urls: &[PeerUrl], machine: &Machine) -> Result<Vec<PeerUrl>, Blocked> {
        if self.listen.is_none()
            && let Some(url) = machine.find_nonlocal(urls)
        {
            let why = format!(
                "this machine does not have the address of {url} yet; behind NAT, set a listen address (--listen-peer)"
            );
            return wait(Address, why);
        }
        Ok(urls.to_vec())
    }
}

impl Machine {
    /// Whether one of the URLs has this machine's name or resolves to it.
    fn is_at(&self, urls: &[PeerUrl]) -> bool {
        urls.iter().any(|url| self.is_named(url) || url.is_loopback() || self.local_urls.contains(url))
    }

    /// Whether the URL has this machine's name. Either name may omit its domain.
    fn is_named(&self, url: &PeerUrl) -> bool {
        // The final dots make only whole labels match: `db1` matches `db1.example`, but not `db10`.
        let own = self.host_name.to_ascii_lowercase() + ".";
        let host = format!("{}.", url.host());
        url.has_name() && (own.starts_with(&host) || host.starts_with(&own))
    }

    /// Returns a URL whose IP address this machine does not have. URLs with a host name are never
    /// returned, because the name may resolve to this machine later.
    fn find_nonlocal<'a>(&self, urls: &'a [PeerUrl]) -> Option<&'a PeerUrl> {
        urls.iter().find(|url| {
            !url.has_name()
                && !url.is_loopback()
                && !self.local_urls.contains(url)
                && self.routed_url.as_ref() != Some(url)
        })
    }
}
