//! The startup decision, case by case. A host stands for its peer URL at the default port.

use std::fmt::Debug;

use self::Expected::{Fails, Is, Waits};
use super::super::address::{Machine, StoredMember};
use super::*;

const NAMES: &str = "kv1 kv2 kv3";
const IPS: &str = "10.0.0.1 10.0.0.2 10.0.0.3";
const OWN_DIRECTORY: u64 = 77;

#[derive(Debug)]
enum Expected<T> {
    Is(T),
    /// A part of the reason.
    Waits(&'static str),
    /// A part of the error message.
    Fails(&'static str),
}

#[track_caller]
fn check<T: Debug + PartialEq>(outcome: Result<T, Blocked>, expected: Expected<T>) {
    let is_expected = match (&outcome, &expected) {
        (Ok(value), Is(expected)) => value == expected,
        (Err(Blocked::Wait(_, reason)), Waits(part)) => reason.contains(part),
        (Err(Blocked::Fail(error)), Fails(part)) => error.to_string().contains(part),
        _ => false,
    };
    assert!(is_expected, "expected {expected:?}, got {outcome:?}");
}

fn url(host: &str) -> PeerUrl {
    PeerUrl::parse(&format!("http://{host}:9021")).unwrap()
}

fn urls(hosts: &str) -> Vec<PeerUrl> {
    hosts.split_whitespace().map(url).collect()
}

fn member(id: u64, host: &str) -> Member {
    Member { id: MemberId(id), urls: urls(host) }
}

fn members(hosts: &str) -> Vec<Member> {
    (1..).zip(hosts.split_whitespace()).map(|(id, host)| member(id, host)).collect()
}

fn list(hosts: &str) -> Startup {
    Startup { members: members(hosts), ..Startup::default() }
}

fn join(hosts: &str) -> Startup {
    Startup { join: Some(urls(hosts)), ..Startup::default() }
}

impl Startup {
    fn id(self, id: u64) -> Self {
        Startup { id: Some(MemberId(id)), ..self }
    }

    fn advertise(self, host: &str) -> Self {
        Startup { advertise: Some(urls(host)), ..self }
    }

    fn behind_nat(self) -> Self {
        Startup { listen: Some(vec!["0.0.0.0:9021".to_owned()]), ..self }
    }
}

fn named(host_name: &str) -> Machine {
    Machine { host_name: host_name.to_owned(), ..Machine::default() }
}

/// Returns the machine to which these hosts resolve.
fn at(hosts: &str) -> Machine {
    Machine { local_urls: urls(hosts).into_iter().collect(), ..named("unlisted") }
}

fn routed(host: &str) -> Machine {
    Machine { routed_url: Some(url(host)), ..at("") }
}

#[test]
fn member_finds_its_entry() {
    check(list(NAMES).identify(&named("kv2")), Is(member(2, "kv2")));
    check(list(NAMES).identify(&named("KV2.example.com")), Is(member(2, "kv2")));
    check(list("kv-10.kv.svc kv-1.kv.svc").identify(&named("kv-1")), Is(member(2, "kv-1.kv.svc")));
    check(list(NAMES).identify(&at("kv3")), Is(member(3, "kv3")));
    check(list(IPS).identify(&at("10.0.0.2")), Is(member(2, "10.0.0.2")));
    check(list(NAMES).advertise("kv3").identify(&named("kv2")), Is(member(3, "kv3")));
    // The name takes precedence, because a stale DNS record may point to this machine.
    let machine = |name: &str, host| Machine { host_name: name.to_owned(), ..at(host) };
    check(list(NAMES).identify(&machine("kv2", "kv1")), Is(member(2, "kv2")));
    check(list("kv.east kv.west").identify(&machine("kv", "kv.west")), Is(member(2, "kv.west")));
    check(list(NAMES).identify(&named("kv")), Waits("matches the host name kv "));
    check(list("10.0.0.1").identify(&named("10")), Waits("no entry"));
    check(list(NAMES).identify(&at("kv1 kv2")), Waits("check the DNS records"));
    check(list(IPS).identify(&at("10.0.0.1 10.0.0.2")), Fails("several entries"));
}

#[test]
fn explicit_id_selects_the_entry() {
    check(list(NAMES).id(2).identify(&at(NAMES)), Is(member(2, "kv2")));
    check(list(NAMES).id(2).identify(&at("")), Is(member(2, "kv2")));
    check(list(NAMES).id(2).identify(&named("kv1")), Fails("address of member 1, not of member 2"));
    check(list(NAMES).id(2).behind_nat().identify(&named("kv1")), Is(member(2, "kv2")));
    check(list(IPS).id(2).identify(&at("")), Waits("does not have the address"));
    check(list(IPS).id(2).behind_nat().identify(&at("")), Is(member(2, "10.0.0.2")));
    check(list(NAMES).id(4).identify(&at("")), Fails("member 4 is not in the initial member list"));
    check(list(NAMES).id(4).advertise("kv4").identify(&at("")), Is(member(4, "kv4")));
}

#[test]
fn member_without_list_finds_its_url() {
    check(list("").identify(&at("")), Is(member(1, "127.0.0.1")));
    check(list("").advertise("kv1").identify(&at("")), Is(member(1, "kv1")));
    check(list("").id(2).identify(&at("")), Fails("member 2 is not in the initial member list"));
    check(join("kv1").identify(&routed("10.0.0.2")), Is(member(0, "10.0.0.2")));
    check(join("kv1").id(5).identify(&routed("10.0.0.2")), Is(member(5, "10.0.0.2")));
    check(join("kv1").identify(&at("")), Waits("no route"));
}

/// Returns the data of member 1.
fn data(hosts: &str) -> StoredMember {
    StoredMember { id: MemberId(1), is_restored: false, initial_members: members(hosts), members: members(hosts) }
}

#[test]
fn member_with_data_keeps_its_address() {
    for flags in [list(""), list(NAMES), list(NAMES).id(1), list("kv2 kv3"), join("kv9")] {
        check(flags.urls_on_resume(&data(NAMES), &named("kv1")), Is(urls("kv1")));
    }
    for flags in [list(""), list(IPS), list(IPS).id(1), join("kv9")] {
        check(flags.urls_on_resume(&data(IPS), &at("10.0.0.1")), Is(urls("10.0.0.1")));
        check(flags.urls_on_resume(&data(IPS), &at("")), Waits("does not have the address of 10.0.0.1"));
        check(flags.behind_nat().urls_on_resume(&data(IPS), &at("")), Is(urls("10.0.0.1")));
    }
}

#[test]
fn member_with_data_follows_its_machine() {
    check(list("").advertise("kv9").urls_on_resume(&data(NAMES), &at("")), Is(urls("kv9")));
    check(list(IPS).urls_on_resume(&data(IPS), &at("10.0.0.2")), Is(urls("10.0.0.2")));
    check(join("kv2").urls_on_resume(&data(IPS), &routed("10.0.0.9")), Is(urls("10.0.0.9")));
    check(list(NAMES).urls_on_resume(&data(NAMES), &named("kv2")), Is(urls("kv2")));
    check(list(NAMES).behind_nat().urls_on_resume(&data(NAMES), &named("kv2")), Is(urls("kv2")));
    check(list("kv2 kv3 kv4").urls_on_resume(&data(NAMES), &at("kv4")), Is(urls("kv4")));
    // DNS may be stale.
    check(list(NAMES).urls_on_resume(&data(NAMES), &at("kv2")), Is(urls("kv1")));
    let renamed = Startup { moved_from: urls(NAMES), ..list("db1 db2 db3") };
    check(renamed.urls_on_resume(&data(NAMES), &named("db1")), Is(urls("db1")));
}

#[test]
fn flags_must_refer_to_the_directory() {
    check(list(NAMES).id(2).urls_on_resume(&data(NAMES), &at("")), Fails("belongs to member 1, not to 2"));
    check(list("kv3 kv1").id(2).urls_on_resume(&data(NAMES), &at("")), Is(urls("kv1")));
    check(list("db1 db2").urls_on_resume(&data(NAMES), &named("db1")), Fails("another cluster"));
    // All initial members have been replaced, and the list is out of date.
    let successor = StoredMember { id: MemberId(4), members: vec![member(4, "db1")], ..data(NAMES) };
    check(list(NAMES).id(1).urls_on_resume(&successor, &at("")), Is(urls("db1")));
    // A new member crashed before it received the entry that adds it.
    check(
        list("db1 db2").urls_on_resume(&StoredMember { id: MemberId(5), ..data(NAMES) }, &named("db2")),
        Is(urls("db2")),
    );
}

#[test]
fn single_member_refuses_directory_of_local_cluster() {
    let resume = |known: &StoredMember| list("127.0.0.1").id(1).urls_on_resume(known, &at(""));
    let three = data("127.0.0.1 127.0.0.2 127.0.0.3");
    check(resume(&three), Fails("not just this one"));

    let alone = vec![member(1, "127.0.0.1")];
    let grown = StoredMember { initial_members: alone.clone(), ..three.clone() };
    let shrunk = StoredMember { members: alone, ..three };
    check(resume(&grown), Is(urls("127.0.0.1")));
    check(resume(&shrunk), Is(urls("127.0.0.1")));
    check(list("kv1").id(1).urls_on_resume(&data(NAMES), &at("")), Is(urls("kv1")));
}

#[test]
fn restored_member_takes_address_from_flags() {
    let restored = |hosts| StoredMember { is_restored: true, ..data(hosts) };
    check(list(NAMES).id(2).urls_on_resume(&restored("db1"), &named("kv2")), Is(urls("kv2")));
    check(join("kv1").urls_on_resume(&restored("127.0.0.1"), &routed("10.0.0.2")), Is(urls("10.0.0.2")));
    check(join("kv1").urls_on_resume(&restored("kv2"), &routed("10.0.0.2")), Is(urls("kv2")));
    check(list("").urls_on_resume(&restored("kv2"), &at("")), Is(urls("kv2")));
    check(list(NAMES).urls_on_resume(&restored("db1 db2"), &named("kv1")), Fails("another cluster"));
}

/// What the empty directory on kv1 has found.
struct Facts {
    flags: Startup,
    directory: EmptyDirectory,
    survey: Survey,
}

impl Facts {
    /// Starts with all other members unreachable.
    fn new(flags: Startup) -> Self {
        let others = flags.seeds().into_iter().filter(|seed| *seed != url("kv1"));
        let responses = others.map(|url| (url, Err(DiscoveryError::Unreachable("refused".to_owned())))).collect();
        let directory = EmptyDirectory { directory_id: OWN_DIRECTORY, ..EmptyDirectory::default() };
        Facts { flags, directory, survey: Survey { responses, has_listened: true, ..Survey::default() } }
    }

    fn response(mut self, host: &str, response: Result<Report, DiscoveryError>) -> Self {
        self.survey.responses.insert(url(host), response);
        self
    }

    fn empty(self, host: &str) -> Self {
        self.response(host, Ok(Report::Empty(empty())))
    }

    fn running(self, view: ClusterView) -> Self {
        self.response(&format!("kv{}", view.id), Ok(Report::Member(view)))
    }

    fn called_by(mut self, host: &str) -> Self {
        self.directory.former_peers.push(url(host));
        self
    }

    fn has_seen_cluster(mut self) -> Self {
        self.directory.has_seen_cluster = true;
        self
    }

    fn just_started(mut self) -> Self {
        self.survey.has_listened = false;
        self
    }

    fn decide(self) -> Result<StartupStep, Blocked> {
        self.flags.decide(&self.flags.identify(&named("kv1"))?, &self.directory, 1, &self.survey)
    }
}

fn without_id() -> Facts {
    Facts::new(list(NAMES))
}

fn with_id() -> Facts {
    Facts::new(list(NAMES).id(1))
}

fn single() -> Facts {
    Facts::new(list("").advertise("kv1"))
}

fn empty() -> EmptyDirectory {
    EmptyDirectory { listed: members(NAMES), ..EmptyDirectory::default() }
}

/// Returns the view of a member that knows member 1 by an earlier data directory.
fn view(id: u64, leader: u64) -> ClusterView {
    ClusterView {
        id: MemberId(id),
        boot: 1,
        urls: urls(&format!("kv{id}")),
        is_moving: false,
        cluster_id: ClusterId::new(7),
        leader: MemberId::from_optional(leader),
        commit: 10,
        command_format: 1,
        initial_members: members(NAMES),
        members: members(NAMES),
        voters: vec![MemberId(1), MemberId(2), MemberId(3)],
        directories: [(MemberId(1), 11), (MemberId(2), 22), (MemberId(3), 33)].into(),
        replaced: Vec::new(),
        former_members: Vec::new(),
        is_temporary: false,
        is_fully_connected: false,
        last: Default::default(),
        requirements: Default::default(),
    }
}

/// Returns the view of a member that has never connected to member 1.
fn unaware(id: u64, leader: u64) -> ClusterView {
    ClusterView { directories: [(MemberId(2), 22), (MemberId(3), 33)].into(), ..view(id, leader) }
}

fn bootstraps(hosts: &str) -> Expected<StartupStep> {
    Is(StartupStep::Create {
        id: MemberId(1),
        cluster_id: None,
        initial_members: members(hosts),
        members: members(hosts),
    })
}

fn starts_as(id: u64, view: ClusterView) -> Expected<StartupStep> {
    Is(StartupStep::Create {
        id: MemberId(id),
        cluster_id: view.cluster_id,
        initial_members: view.initial_members,
        members: view.members,
    })
}

fn joins(host: &str, preferred_id: u64) -> Expected<StartupStep> {
    joins_as(host, member(preferred_id, "kv1"))
}

fn joins_as(host: &str, member: Member) -> Expected<StartupStep> {
    Is(StartupStep::Join { url: url(host), member, replaces: None })
}

/// Expects that the machine replaces member 1, which the log lists at `logged`.
fn replaces(host: &str, logged: &str) -> Expected<StartupStep> {
    Is(StartupStep::Join { url: url(host), member: member(0, logged), replaces: Some(MemberId(1)) })
}

#[test]
fn bootstrap_on_several_machines_needs_all() {
    for facts in [without_id, with_id] {
        check(facts().empty("kv2").empty("kv3").decide(), bootstraps(NAMES));
        check(facts().empty("kv2").decide(), Waits("needs 3 of its 3"));
    }
}

#[test]
fn bootstrap_on_loopback_with_id_needs_a_majority() {
    let local = "127.0.0.1 127.0.0.2 127.0.0.3";
    let peer = Ok(Report::Empty(EmptyDirectory { listed: members(local), ..empty() }));
    check(Facts::new(list(local).id(1)).response("127.0.0.2", peer).decide(), bootstraps(local));
    check(Facts::new(list(local).id(1)).decide(), Waits("needs 2 of its 3"));
}

#[test]
fn backups_block_only_a_bootstrap() {
    let with_backups = || {
        let mut facts = without_id();
        facts.survey.obstacle = Some("restore the backups".to_owned());
        facts
    };
    check(with_backups().empty("kv2").empty("kv3").decide(), Waits("restore the backups"));
    check(with_backups().empty("kv2").decide(), Waits("needs 3 of its 3"));
    check(with_backups().running(view(2, 2)).running(view(3, 2)).decide(), replaces("kv2", "kv1"));
    let peer = Ok(Report::Empty(EmptyDirectory { forbids_bootstrap: true, ..empty() }));
    check(without_id().empty("kv2").response("kv3", peer).decide(), Waits("kv3:9021 cannot rule out backups"));
}

#[test]
fn sign_of_data_blocks_bootstrap() {
    let majority = || with_id().empty("kv2");
    let unusable = Err(DiscoveryError::Unusable("412".to_owned()));
    check(majority().response("kv3", unusable).decide(), Waits("already has data: 412"));
    check(majority().response("kv3", Ok(Report::Loading { directory_id: 33, boot: 1 })).decide(), Waits("is loading"));
    check(majority().empty("kv3").just_started().decide(), Waits("checking for an existing cluster"));
    check(majority().called_by("kv3").decide(), Waits("kv3:9021 has data from an existing cluster"));
    check(majority().called_by("kv4").running(view(4, 4)).decide(), Waits("kv4:9021 belongs to an existing"));
    check(majority().has_seen_cluster().decide(), Waits("had a cluster"));
    // What a peer has seen counts, too.
    let peer = |directory| with_id().response("kv2", Ok(Report::Empty(directory))).decide();
    check(peer(EmptyDirectory { former_peers: urls("kv3"), ..empty() }), Waits("has data from an existing cluster"));
    check(peer(EmptyDirectory { has_seen_cluster: true, ..empty() }), Waits("had a cluster"));
    // The last member with data has started without its volume.
    check(majority().called_by("kv3").has_seen_cluster().empty("kv3").decide(), Waits("volumes are mounted"));
}

#[test]
fn bootstrap_needs_consistent_flags() {
    check(Facts::new(list("kv1 kv3 kv2")).empty("kv2").empty("kv3").decide(), Waits("the same list"));
    check(Facts::new(list("kv1 127.0.0.1")).decide(), Fails("has the loopback URL"));
    for flags in [join("kv2"), list(NAMES).id(4)] {
        check(Facts::new(flags.advertise("kv4")).empty("kv2").empty("kv3").decide(), Waits("no cluster to join"));
    }
}

#[test]
fn interrupted_bootstrap_completes() {
    let peer = |view| without_id().running(ClusterView { cluster_id: None, ..view }).empty("kv3").decide();
    check(peer(unaware(2, 0)), bootstraps(NAMES));
    check(peer(ClusterView { directories: [(MemberId(1), OWN_DIRECTORY)].into(), ..view(2, 0) }), bootstraps(NAMES));
    check(peer(view(2, 0)), Waits("used a different data directory"));
    check(peer(ClusterView { initial_members: members("kv1 kv2"), ..unaware(2, 0) }), Waits("the same list"));
}

#[test]
fn single_node_listens_for_former_peers() {
    check(Facts::new(list("")).just_started().decide(), bootstraps("127.0.0.1"));
    check(single().just_started().decide(), Waits("checking for an existing cluster"));
    check(single().decide(), bootstraps("kv1"));
    check(single().called_by("kv2").running(view(2, 2)).decide(), replaces("kv2", "kv1"));
    check(single().called_by("kv2").decide(), Waits("has data from an existing cluster"));
    check(single().has_seen_cluster().decide(), Waits("this address belongs to an existing cluster"));
}

#[test]
fn member_keeps_its_id_only_if_it_never_started() {
    for facts in [without_id, with_id] {
        check(facts().running(unaware(2, 2)).decide(), starts_as(1, view(2, 2)));
        check(facts().running(unaware(2, 0)).running(unaware(3, 0)).decide(), starts_as(1, view(2, 0)));
        check(facts().running(unaware(2, 3)).decide(), joins("kv2", 1));
        check(facts().running(unaware(2, 2)).running(view(3, 2)).decide(), replaces("kv2", "kv1"));
        let has_met = ClusterView { directories: [(MemberId(1), OWN_DIRECTORY)].into(), ..view(3, 2) };
        check(facts().running(unaware(2, 2)).running(has_met).decide(), starts_as(1, view(2, 2)));
        check(facts().running(view(2, 0)).running(unaware(3, 0)).decide(), Waits("no leader"));
        // Members 1 and 3 may have committed writes that member 2 lacks.
        check(facts().running(unaware(2, 0)).decide(), Waits("no leader"));
    }
}

#[test]
fn wiped_member_joins_under_a_new_id() {
    check(with_id().running(view(2, 2)).running(view(3, 2)).decide(), replaces("kv2", "kv1"));
    // Member 2 does not know yet that it has lost leadership.
    let newer = ClusterView { commit: 11, ..view(3, 3) };
    check(with_id().running(view(2, 2)).running(newer.clone()).decide(), replaces("kv3", "kv1"));
    let mut added = ClusterView { directories: [(MemberId(4), OWN_DIRECTORY)].into(), ..newer };
    added.members[0].id = MemberId(4);
    check(with_id().running(view(2, 3)).running(added.clone()).decide(), starts_as(4, added));
}

#[test]
fn wiped_member_replaces_itself_under_another_url() {
    let found_at = |host: &str, directory_id| {
        let logged = ClusterView { members: members(&format!("{host} kv2")), ..view(2, 2) };
        let report = Report::Empty(EmptyDirectory { directory_id, ..empty() });
        without_id().running(logged).response(host, Ok(report)).decide()
    };
    check(found_at("10.0.0.1", OWN_DIRECTORY), replaces("kv2", "10.0.0.1"));
    check(found_at("10.0.0.1", OWN_DIRECTORY + 1), Waits("add --join"));
    // A stale DNS record leads another member's name to this machine.
    check(found_at("kv3", OWN_DIRECTORY), joins("kv2", 1));
}

#[test]
fn added_machine_asks_for_the_id_of_its_entry() {
    check(
        Facts::new(list("kv1 kv2 kv3 kv4").advertise("kv4")).running(view(2, 2)).decide(),
        joins_as("kv2", member(4, "kv4")),
    );
}

#[test]
fn reused_address_does_not_replace_a_healthy_member() {
    let moved = Report::Member(ClusterView { urls: urls("kv3"), ..view(1, 2) });
    check(with_id().running(view(2, 2)).response("kv3", Ok(moved)).decide(), Waits("member 1 has moved"));
    // The port is free because member 1 is stopped.
    let on_loopback = |flags| {
        let facts = Facts::new(flags).running(ClusterView { members: members("127.0.0.1 kv2"), ..view(2, 2) });
        facts.flags.decide(&member(0, "127.0.0.1"), &facts.directory, 1, &facts.survey)
    };
    check(on_loopback(join("kv2")), Waits("belongs to member 1"));
    check(on_loopback(join("kv2").advertise("127.0.0.1")), replaces("kv2", "127.0.0.1"));
}

#[test]
fn join_needs_one_usable_cluster() {
    check(with_id().empty("kv2").running(view(3, 0)).decide(), Waits("kv3:9021 has data, but its cluster has no"));
    let other = ClusterView { cluster_id: ClusterId::new(8), ..view(3, 3) };
    check(with_id().running(view(2, 2)).running(other).decide(), Waits("different clusters"));
    check(with_id().running(ClusterView { command_format: 2, ..view(2, 2) }).decide(), Fails("too old"));
    let through_proxy = || Facts::new(join("proxy").advertise("kv4")).response("proxy", Ok(Report::Member(view(2, 2))));
    check(through_proxy().running(view(2, 2)).decide(), joins_as("kv2", member(0, "kv4")));
    check(through_proxy().decide(), Waits("advertises kv2:9021, which this machine cannot reach"));
}

#[test]
fn list_must_name_a_majority_of_the_cluster() {
    let production = ClusterView { members: members("db1 kv2 db3"), ..view(2, 2) };
    let decide = |flags| Facts::new(flags).running(production.clone()).decide();
    check(decide(list(NAMES)), Waits("add --join"));
    check(decide(list("kv1 kv2 db3")), joins("kv2", 1));
    check(decide(Startup { join: Some(Vec::new()), ..list(NAMES) }), joins("kv2", 1));
    // The log lists member 3 under another name.
    check(
        without_id().running(production.clone()).running(ClusterView { id: MemberId(3), ..production }).decide(),
        joins("kv2", 1),
    );
}

#[test]
fn manual_rejoin_waits_for_the_removal() {
    let manual = || Facts::new(Startup { rejoins_manually: true, ..list(NAMES) });
    check(manual().running(view(2, 2)).decide(), Waits("remove member 1"));
    check(manual().running(without_member_1(2)).decide(), joins("kv2", 1));
}

fn without_member_1(id: u64) -> ClusterView {
    ClusterView { members: members(NAMES).split_off(1), voters: vec![MemberId(2), MemberId(3)], ..unaware(id, 2) }
}

#[test]
fn restored_member_waits_while_a_cluster_claims_it() {
    let check_restored = |facts: Facts| facts.flags.check_restored(&urls("kv1"), &facts.survey);
    check(check_restored(without_id().running(view(2, 2))), Waits("kv2:9021 belongs to a working cluster"));
    check(check_restored(without_id().running(view(2, 0)).running(view(3, 0))), Waits("working cluster"));
    check(check_restored(without_id().running(view(2, 0)).empty("kv3")), Is(()));
    let other_program = |facts: Facts| facts.response("kv2", Err(DiscoveryError::OtherProgram(url("kv2"))));
    check(check_restored(other_program(without_id())), Waits("old cluster"));
    check(check_restored(other_program(single())), Waits("old cluster"));
    check(check_restored(other_program(Facts::new(join("kv2")))), Is(()));
    let loading =
        |host| Facts::new(list("kv0 kv1 kv2")).response(host, Ok(Report::Loading { directory_id: 2, boot: 1 }));
    check(check_restored(loading("kv2").just_started()), Waits("restore only one"));
    check(check_restored(loading("kv2")), Is(()));
    check(check_restored(loading("kv0")), Waits("restore only one"));
    check(check_restored(single().just_started()), Waits("checking for an existing cluster"));
    check(check_restored(single().running(view(2, 2))), Waits("working cluster"));
    check(check_restored(single().running(without_member_1(2))), Is(()));
}

/// Returns the corrupt directory of member 1.
fn corrupt() -> UnsafeDirectory {
    let marked = Marked { mark: crate::Mark::Corrupt, data_dir: "/data".into(), details: String::new() };
    UnsafeDirectory { marked, directory_id: Some(11), cluster_id: None, listed_by: None, obstacle: None }
}

impl Facts {
    fn check_healing(self, old: &UnsafeDirectory) -> Result<(), Blocked> {
        self.flags.check_healing(&member(1, "kv1"), old, &self.directory, 1, &self.survey)
    }

    /// Returns the corrupt directory of a member that has waited with these facts.
    fn after_waiting(self) -> UnsafeDirectory {
        let listed_by = self.flags.listing_cluster(&member(1, "kv1"), &corrupt(), &self.directory, &self.survey);
        UnsafeDirectory { listed_by, ..corrupt() }
    }
}

#[test]
fn corrupt_member_needs_a_quorum_of_its_own_cluster() {
    let healthy = || without_id().running(view(2, 2)).running(view(3, 2));
    check(healthy().check_healing(&corrupt()), Is(()));
    check(without_id().running(view(2, 2)).check_healing(&corrupt()), Waits("no quorum"));
    check(with_id().empty("kv2").empty("kv3").check_healing(&corrupt()), Waits("No other member"));
    check(single().check_healing(&corrupt()), Fails("mark.corrupt"));
    let obstacle = Some("an earlier copy".to_owned());
    check(healthy().check_healing(&UnsafeDirectory { obstacle, ..corrupt() }), Waits("an earlier copy"));
    // Without its identity file, only its log can tell which cluster is its own.
    let in_cluster = |id| UnsafeDirectory { directory_id: None, cluster_id: ClusterId::new(id), ..corrupt() };
    check(healthy().check_healing(&in_cluster(7)), Is(()));
    check(healthy().check_healing(&in_cluster(8)), Waits("does not list this member"));
}

#[test]
fn only_removal_while_it_waits_admits_corrupt_member() {
    let manual = || Facts::new(Startup { rejoins_manually: true, ..list(NAMES) });
    let removed = || manual().running(without_member_1(2)).running(without_member_1(3));
    let listed = || manual().running(view(2, 2)).running(view(3, 2));
    check(removed().check_healing(&removed().after_waiting()), Waits("does not list this member"));
    check(listed().check_healing(&corrupt()), Waits("remove member 1"));
    check(removed().check_healing(&listed().after_waiting()), Is(()));
}

#[test]
fn corrupt_member_at_new_address_awaits_removal() {
    let moved = |id| ClusterView { members: members("kv9 kv2 kv3"), ..view(id, 2) };
    let facts = without_id().running(moved(2)).running(moved(3));
    check(facts.check_healing(&corrupt()), Waits("lists this member at kv9:9021"));
}

impl Facts {
    /// Adds members 2 and 3, which have replaced member 1 at `host`.
    fn replaced_at(self, host: &str) -> Self {
        let replaced = vec![ReplacedMember { member: member(1, host), directory_id: Some(11) }];
        let view = |id| ClusterView { replaced: replaced.clone(), ..without_member_1(id) };
        self.running(view(2)).running(view(3))
    }
}

#[test]
fn replaced_member_heals_at_any_address() {
    check(without_id().replaced_at("kv1").check_healing(&corrupt()), Is(()));
    check(without_id().replaced_at("kv9").check_healing(&corrupt()), Is(()));
    let in_cluster = |id| UnsafeDirectory { directory_id: None, cluster_id: ClusterId::new(id), ..corrupt() };
    check(without_id().replaced_at("kv1").check_healing(&in_cluster(7)), Is(()));
    check(without_id().replaced_at("kv1").check_healing(&in_cluster(8)), Waits("does not list"));
    check(without_id().replaced_at("kv9").check_healing(&in_cluster(7)), Waits("does not list"));
}

#[test]
fn replaced_member_stays_out_after_its_removal() {
    let old = without_id().replaced_at("kv1").after_waiting();
    check(without_id().replaced_at("kv1").check_healing(&old), Is(()));
    let removed = without_id().running(without_member_1(2)).running(without_member_1(3));
    check(removed.check_healing(&old), Waits("does not list"));
}

#[test]
fn replacement_does_not_admit_a_manual_rejoin() {
    let manual = || Facts::new(Startup { rejoins_manually: true, ..list(NAMES) });
    check(manual().replaced_at("kv1").decide(), Waits("member 1 was replaced"));
    check(manual().replaced_at("kv9").check_healing(&corrupt()), Waits("member 1 was replaced"));
}

#[test]
fn without_seeds_only_the_former_cluster_counts() {
    let with_former_cluster = |id| {
        let mut facts = Facts::new(list("kv1 kv8 kv9")).replaced_at("kv1");
        facts.survey.former_cluster = ClusterId::new(id);
        facts
    };
    check(with_former_cluster(7).check_healing(&corrupt()), Is(()));
    check(with_former_cluster(8).check_healing(&corrupt()), Waits("No other member"));
}

#[test]
fn etcd_member_joins_only_if_it_is_or_was_listed() {
    let existing = |hosts| Facts::new(Startup { replaces_etcd: true, ..join(hosts).advertise("kv1") });
    let restored = || ClusterView { former_members: members(NAMES), ..without_member_1(2) };
    check(existing("kv2").running(without_member_1(2)).decide(), Waits("etcdctl member add"));
    check(existing("kv2").running(view(2, 2)).decide(), replaces("kv2", "kv1"));
    check(existing("kv2").running(restored()).decide(), joins("kv2", 0));

    check(existing("kv9").called_by("kv2").running(restored()).decide(), joins("kv2", 0));
    check(existing("kv9").called_by("kv2").running(without_member_1(2)).decide(), Waits("found no cluster"));
    let native = Facts::new(join("kv9").advertise("kv1"));
    check(native.called_by("kv2").running(restored()).decide(), Waits("found no cluster"));
}

#[test]
fn rehearsed_restore_calls_no_former_member() {
    let flags = Startup { replaces_etcd: true, ..Startup::default() };
    assert_eq!(flags.expected_members(&members(NAMES), &urls("kv3")), members("kv1 kv2"));
    assert_eq!(flags.expected_members(&members(NAMES), &urls("staging")), []);
    assert_eq!(Startup::default().expected_members(&members(NAMES), &urls("kv3")), []);
}

#[test]
fn second_restored_member_waits_for_the_first() {
    let first = ClusterView { former_members: members(NAMES), ..without_member_1(2) };
    let facts = single().called_by("kv2").running(first);
    check(facts.flags.check_restored(&urls("kv1"), &facts.survey), Waits("belongs to a working cluster"));
}
