use super::*;

fn member(id: u64) -> Member {
    let url = PeerUrl::parse(&format!("http://kv-{id}:9021")).unwrap();
    Member { id: MemberId::from_optional(id).unwrap(), urls: vec![url] }
}

fn network(startup: &Startup) -> OwnNetwork {
    OwnNetwork::new(&member(1).urls, startup, "--listen", OwnAddresses::default())
}

#[test]
fn log_without_this_member_names_no_voter() {
    let others = OtherMembers::of(member(1).id, &[member(2)], &[member(2).id]);
    assert_eq!(others.voters, []);
}

#[test]
fn learner_in_the_flags_counts_as_no_voter() {
    let startup = Startup { members: vec![member(1), member(2), member(3)], ..Startup::default() };
    let others = OtherMembers { voters: Vec::new(), learners: vec![member(2)] };
    assert_eq!(network(&startup).voter_urls(&others), [member(3).urls]);
}

/// A voter without URLs has no routes, like one whose name does not resolve.
/// `127.1` counts as a name, but needs no DNS server.
#[tokio::test]
async fn dns_outage_does_not_move_a_running_member() {
    let mut network = network(&Startup::default());
    network.chosen.insert(Ipv4Addr::new(10, 0, 0, 1).into());
    let others = OtherMembers { voters: vec![Member { urls: Vec::new(), ..member(2) }], learners: Vec::new() };
    let outcome = network.addresses_of(&PeerUrl::parse("http://127.1:9021").unwrap(), &others).await;
    assert_eq!(outcome.unwrap_err(), "the name of no other voter resolves");
}
