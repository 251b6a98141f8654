//! The flags with which the supervisor starts the hosts, and an operator's mistakes in them.

use raftkv_cluster::MemberId;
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
        let members = list(self.member_hosts());
        let mut flags = Startup::default();
        match self.deployment.style {
            Style::List | Style::Aliases => flags.members = members,
            Style::ListWithId => flags = Startup::cluster(MemberId(host), members),
            Style::Join if host == 1 => flags.advertise = Some(vec![name_url(1)]),
            Style::Join => flags.join = Some(Startup::new(members).seeds()),
        }
        flags.rejoins_manually = self.hosts[&host].rejoins_manually;
        flags
    }

    /// Returns the URL that the log should list for a host.
    pub fn advertised_url(&self, host: u64) -> PeerUrl {
        let has_name = self.deployment.style != Style::Join || host == 1;
        if has_name { name_url(host) } else { self.hosts[&host].urls[0].clone() }
    }

    /// Returns a mistake for a host with data.
    pub fn member_mistake(&mut self, host: u64, other: u64) -> Mistake {
        let mut flags = self.flags(host);
        match self.rng.u32(0..5) {
            0 => return Mistake::OldVersion,
            1 => flags.advertise = Some(vec![name_url(NOWHERE)]),
            2 => flags.advertise = Some(vec![self.advertised_url(other)]),
            3 => flags.id = Some(MemberId(other)),
            _ => {
                flags.members = list([NOWHERE, NOWHERE + 1]);
                flags.join = None;
            }
        }
        Mistake::Flags(flags.into())
    }

    /// Returns flags for an empty visitor that refer to `member` by mistake.
    pub fn visitor_mistake(&mut self, member: u64) -> Mistake {
        let loopback = Member { id: MemberId(2), urls: vec![PeerUrl::default()] };
        let join_as = |own_url| {
            let mut flags = Startup::default();
            flags.advertise = Some(vec![own_url]);
            flags.join = Some(vec![self.hosts[&member].urls[0].clone()]);
            flags
        };
        let choices = [
            // The list of another cluster, with one wrong URL.
            Startup::new(list([VISITOR, member, NOWHERE])),
            Startup::new(list([VISITOR]).into_iter().chain([loopback]).collect()),
            Startup::new(list([member, NOWHERE])),
            join_as(self.advertised_url(member)),
            join_as(name_url(NOWHERE)),
        ];
        Mistake::Flags(pick(&mut self.rng, &choices.each_ref()).clone().into())
    }
}

/// The number in a name that does not resolve.
const NOWHERE: u64 = 200;

fn list(hosts: impl IntoIterator<Item = u64>) -> Vec<Member> {
    (1..).zip(hosts).map(|(id, host)| Member { id: MemberId(id), urls: vec![name_url(host)] }).collect()
}
