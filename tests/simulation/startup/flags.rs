//! The flags with which the supervisor starts the hosts, and an operator's mistakes in them.

use raftkv_log::{Member, PeerUrl, Startup};

use super::VISITOR;
use crate::world::World;
use crate::world::dns::name_url;
use crate::world::faults::pick;

/// How the hosts find each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Style {
    /// The same list of host names everywhere.
    #[default]
    List,
    /// That list, and each host's position in it.
    ListWithId,
    /// Host 1 advertises its name. The others join, and advertise their IP addresses.
    Join,
    /// The same list of DNS aliases everywhere. A host finds its entry by its address.
    Aliases,
}

impl Style {
    pub const ALL: [Style; 4] = [Style::List, Style::ListWithId, Style::Join, Style::Aliases];

    pub fn of(seed: u64) -> Self {
        Style::ALL[seed as usize % Style::ALL.len()]
    }

    /// Whether only its address links an empty host to the member that it replaces.
    pub fn depends_on_addresses(self) -> bool {
        matches!(self, Style::Join | Style::Aliases)
    }
}

/// How a host is started until the operator notices.
#[derive(Debug, Clone)]
pub enum Mistake {
    Flags(Box<Startup>),
    OldVersion,
}

impl World {
    pub fn flags(&self, host: u64) -> Startup {
        if let Some(Mistake::Flags(flags)) = &self.hosts[&host].mistake {
            return Startup::clone(flags);
        }
        let listed = Startup { members: list(self.member_hosts()), ..Startup::default() };
        let flags = match self.deployment.style {
            Style::List | Style::Aliases => listed,
            Style::ListWithId => Startup { id: Some(host), ..listed },
            Style::Join if host == 1 => Startup { advertise: Some(vec![name_url(1)]), ..Startup::default() },
            Style::Join => Startup { join: Some(listed.seeds()), ..Startup::default() },
        };
        Startup { rejoins_manually: self.hosts[&host].rejoins_manually, ..flags }
    }

    /// Returns the URL that the log should list for a host.
    pub fn advertised_url(&self, host: u64) -> PeerUrl {
        let has_name = self.deployment.style != Style::Join || host == 1;
        if has_name { name_url(host) } else { self.hosts[&host].urls[0].clone() }
    }

    /// Returns a mistake for a host with data.
    pub fn member_mistake(&mut self, host: u64, other: u64) -> Mistake {
        let flags = self.flags(host);
        let flags = match self.rng.u32(0..5) {
            0 => return Mistake::OldVersion,
            1 => Startup { advertise: Some(vec![name_url(NOWHERE)]), ..flags },
            2 => Startup { advertise: Some(vec![self.advertised_url(other)]), ..flags },
            3 => Startup { id: Some(other), ..flags },
            _ => Startup { members: list([NOWHERE, NOWHERE + 1]), join: None, ..flags },
        };
        Mistake::Flags(flags.into())
    }

    /// Returns flags for an empty visitor that refer to `member` by mistake.
    pub fn visitor_mistake(&mut self, member: u64) -> Mistake {
        let loopback = Member { id: 2, urls: vec![PeerUrl::default()] };
        let join = Some(vec![self.hosts[&member].urls[0].clone()]);
        let choices = [
            // The list of another cluster, with one wrong URL.
            Startup { members: list([VISITOR, member, NOWHERE]), ..Startup::default() },
            Startup { members: list([VISITOR]).into_iter().chain([loopback]).collect(), ..Startup::default() },
            Startup { members: list([member, NOWHERE]), ..Startup::default() },
            Startup { advertise: Some(vec![self.advertised_url(member)]), join: join.clone(), ..Startup::default() },
            Startup { advertise: Some(vec![name_url(NOWHERE)]), join, ..Startup::default() },
        ];
        Mistake::Flags(pick(&mut self.rng, &choices.each_ref()).clone().into())
    }
}

/// The number in a name that does not resolve.
const NOWHERE: u64 = 200;

fn list(hosts: impl IntoIterator<Item = u64>) -> Vec<Member> {
    (1..).zip(hosts).map(|(id, host)| Member { id, urls: vec![name_url(host)] }).collect()
}
