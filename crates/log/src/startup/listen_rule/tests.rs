use super::*;

// The addresses of a machine. The first one of each IP family has the default route.
const ONE_INTERFACE: &str = "10.1.0.7/24";
const FLOATING: &str = "10.1.0.7/24 10.1.0.99/32";
const POINT_TO_POINT: &str = "10.1.0.7/32";
const PUBLIC: &str = "203.0.113.7/24";
const BOTH: &str = "203.0.113.7/24 10.1.0.7/24";
const TWO_NETWORKS: &str = "10.1.0.7/24 10.8.0.7/24";
const DUAL_STACK: &str = "10.1.0.7/24 2001:db8::7/64";
const TAILSCALE: &str = "203.0.113.7/24 100.64.0.7/10";
const DOCKER: &str = "203.0.113.7/24 10.1.0.7/24 docker0=172.17.0.1/16 br-3f9c0a1b7d2e=172.18.0.1/16";

const DEBIAN: &str = "127.0.1.1";

fn addresses(list: &str) -> Vec<IpAddr> {
    list.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
}

fn interfaces(machine: &str) -> Vec<Interface> {
    let parse = |text: &str| {
        let (name, subnet) = text.split_once('=').unwrap_or(("eth0", text));
        let (address, bits) = subnet.split_once('/').unwrap();
        Interface { name: name.to_owned(), address: address.parse().unwrap(), prefix_bits: bits.parse().unwrap() }
    };
    machine.split(' ').chain(["lo=127.0.0.1/8"]).map(parse).collect()
}

fn format(addresses: impl IntoIterator<Item = IpAddr>) -> String {
    Vec::from_iter(addresses.into_iter().map(|ip| ip.to_string())).join(" ")
}

/// Checks rows of: the case, the machine, the addresses of the own name, those of each other voter,
/// and the listen addresses besides 127.0.1.1.
fn check(rows: &[(&str, &str, &str, &[&str], &str)]) {
    for (case, machine, own, voters, expected) in rows {
        let interfaces = interfaces(machine);
        let route = |to: IpAddr| {
            let attached = interfaces.iter().find(|interface| interface.is_in_subnet(to));
            let default = interfaces.iter().find(|interface| interface.address.is_ipv4() == to.is_ipv4());
            Route { to, source: attached.or(default).map(|interface| interface.address) }
        };
        let voters = Vec::from_iter(voters.iter().map(|voter| addresses(voter).into_iter().map(route).collect()));
        let chosen = Facts { own: &addresses(own), voters: &voters, interfaces: &interfaces }.choose();
        assert_eq!(chosen.is_none(), expected.is_empty(), "{case}: {chosen:?}");
        let chosen = chosen.into_iter().flatten().filter(|ip| ip.to_string() != DEBIAN);
        assert_eq!(format(chosen), *expected, "{case}");
    }
}

#[test]
fn member_listens_toward_the_other_voters() {
    let (near, far) = (&["10.1.0.2", "10.1.0.3"], &["10.2.0.2", "10.3.0.3"]);
    check(&[
        ("correct name", BOTH, "10.1.0.7", near, "10.1.0.7"),
        ("Debian", BOTH, DEBIAN, near, "10.1.0.7"),
        ("Debian in three zones", ONE_INTERFACE, DEBIAN, far, "10.1.0.7"),
        ("/32 addresses", POINT_TO_POINT, DEBIAN, near, "10.1.0.7"),
        ("stale record", BOTH, "10.1.0.77", near, "10.1.0.7"),
        ("no record of itself", BOTH, "", near, "10.1.0.7"),
        ("provider's hosts file", BOTH, "203.0.113.7", near, "10.1.0.7"),
        ("name on the wrong network", TWO_NETWORKS, "10.8.0.7", near, "10.1.0.7"),
        ("systemd's resolver", BOTH, "203.0.113.7 10.1.0.7", near, "10.1.0.7"),
        ("systemd's resolver in zones", TWO_NETWORKS, "10.8.0.7 10.1.0.7", far, "10.1.0.7"),
        ("second address in the subnet", FLOATING, "10.1.0.99", near, "10.1.0.7 10.1.0.99"),
        ("name on a routed address", TWO_NETWORKS, "10.8.0.7", far, "10.1.0.7 10.8.0.7"),
        ("Tailscale", TAILSCALE, DEBIAN, &["100.64.1.2"], "100.64.0.7"),
        ("one voter on a VPN", TWO_NETWORKS, "10.1.0.7", &["10.2.0.2", "10.8.0.3"], "10.1.0.7"),
        ("Debian, one voter on a VPN", TWO_NETWORKS, DEBIAN, &["10.1.0.2", "10.8.0.3"], "10.1.0.7 10.8.0.7"),
        ("most on a VPN", TWO_NETWORKS, "10.1.0.7", &["10.1.0.2", "10.8.0.3", "10.8.0.4"], "10.1.0.7 10.8.0.7"),
        ("all on this machine", BOTH, "127.0.0.2", &["127.0.0.3"], "127.0.0.2"),
    ]);
}

#[test]
fn each_ip_family_has_its_own_route() {
    let (own, voters) = ("10.1.0.7 2001:db8::7", &["10.2.0.2 2001:db8:2::2", "10.3.0.3 2001:db8:3::3"]);
    check(&[
        ("dual-stack names", DUAL_STACK, own, voters, "10.1.0.7"),
        ("Debian", DUAL_STACK, DEBIAN, voters, "10.1.0.7"),
        ("both are private", "10.1.0.7/24 fd00::7/64", DEBIAN, &["10.1.0.2 fd00::2"], "10.1.0.7 fd00::7"),
        ("only IPv6 is private", "203.0.113.7/24 fd00::7/64", DEBIAN, &["203.0.113.2 fd00::2"], "fd00::7"),
        (
            "both are public",
            "203.0.113.7/24 2001:db8::7/64",
            DEBIAN,
            &["203.0.113.2 2001:db8::2"],
            "203.0.113.7 2001:db8::7",
        ),
        ("the others have only IPv6", DUAL_STACK, own, &["2001:db8::2", "2001:db8::3"], own),
        ("only the own name has IPv6", DUAL_STACK, own, &["10.1.0.2"], "10.1.0.7"),
        ("only the others have IPv6", DUAL_STACK, "10.1.0.7", voters, "10.1.0.7"),
        ("one wrong AAAA record", DUAL_STACK, own, &["10.1.0.2", "10.1.0.3 2001:db8:9::3"], "10.1.0.7"),
    ]);
}

#[test]
fn private_cluster_opens_no_public_address() {
    let wrong = "198.51.100.9";
    check(&[
        ("one wrong record", BOTH, DEBIAN, &["10.1.0.2", wrong], "10.1.0.7"),
        ("and a provider's hosts file", BOTH, "203.0.113.7", &["10.1.0.2", wrong], "10.1.0.7"),
        ("the only record is wrong", BOTH, DEBIAN, &[wrong], ""),
        ("the only one that resolves", BOTH, DEBIAN, &["", wrong], ""),
        ("all others are wrong", BOTH, "10.1.0.7", &[wrong, wrong], "10.1.0.7"),
        ("own record is wrong", BOTH, wrong, &["10.1.0.2"], "10.1.0.7"),
        ("VPN is down", PUBLIC, "10.1.0.7", &["10.1.0.2", "10.1.0.3"], ""),
        ("VPN is down on Debian", PUBLIC, DEBIAN, &["10.1.0.2", "10.1.0.3"], ""),
        ("VPN is down, public name", PUBLIC, "203.0.113.7", &["10.1.0.2", wrong], ""),
        ("VPN is down behind NAT", ONE_INTERFACE, "10.8.0.7", &["10.8.0.2", "10.8.0.3"], ""),
        ("DNS is down, public name", BOTH, "203.0.113.7", &["", ""], ""),
    ]);
}

#[test]
fn public_cluster_listens_at_its_public_address() {
    let voters = &["198.51.100.2", "198.51.100.3"];
    check(&[
        ("correct name", BOTH, "203.0.113.7", voters, "203.0.113.7"),
        ("one voter is gone", BOTH, "203.0.113.7", &["198.51.100.2", ""], "203.0.113.7"),
        ("Debian", BOTH, DEBIAN, voters, "203.0.113.7"),
        ("Debian without a private network", PUBLIC, DEBIAN, &["198.51.100.2"], "203.0.113.7"),
        ("elastic addresses", ONE_INTERFACE, "198.51.100.7", voters, "10.1.0.7"),
    ]);
}

#[test]
fn name_decides_if_no_voter_resolves() {
    check(&[
        ("private name", BOTH, "10.1.0.7", &["", ""], "10.1.0.7"),
        ("both kinds", BOTH, "203.0.113.7 10.1.0.7", &[], "10.1.0.7"),
        ("single public member", PUBLIC, "203.0.113.7", &[], "203.0.113.7"),
        ("single member at a provider", BOTH, "203.0.113.7", &[], "10.1.0.7 203.0.113.7"),
        ("Debian", BOTH, DEBIAN, &[], "10.1.0.7"),
        ("Debian with a floating address", FLOATING, DEBIAN, &[""], "10.1.0.7"),
        ("Debian with Docker", DOCKER, DEBIAN, &[], "10.1.0.7"),
        ("provider with Docker", DOCKER, "203.0.113.7", &[], "10.1.0.7 203.0.113.7"),
        ("Debian on a bridge", "br-lan=10.1.0.7/24 virbr0=192.168.122.1/24", DEBIAN, &[], "10.1.0.7"),
        ("Docker is the only private network", "203.0.113.7/24 docker0=172.17.0.1/16", DEBIAN, &[], ""),
        ("Debian on two networks", TWO_NETWORKS, DEBIAN, &[], ""),
        ("Debian on the internet", PUBLIC, DEBIAN, &[], ""),
        ("behind NAT", ONE_INTERFACE, "10.77.0.1", &[], ""),
        ("DNS is down", ONE_INTERFACE, "", &["", ""], ""),
    ]);
}

#[test]
fn neighbors_are_in_the_same_subnet() {
    for (machine, expected) in [
        ("203.0.113.7/24 10.1.0.7/24 10.1.0.99/32 10.8.0.7/24", "10.1.0.7 10.1.0.99"),
        ("203.0.113.7/24 10.1.0.7/0", "10.1.0.7"),
    ] {
        let chosen = BTreeSet::from_iter(addresses("10.1.0.7 127.0.1.1"));
        assert_eq!(format(neighbors(&chosen, &interfaces(machine))), expected);
    }
}
