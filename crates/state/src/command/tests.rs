use proptest::prelude::*;
use raftkv_cluster::COMMAND_BYTES_MAX;

use super::*;

fn text(text: &str) -> Cow<'_, [u8]> {
    text.as_bytes().into()
}

/// Encodes an envelope without checking it, as a hostile peer would.
fn forge(envelope: &Envelope<'_>) -> Vec<u8> {
    [&[FORMAT], &to_bytes(envelope)[..]].concat()
}

/// Logs on disks contain these bytes, so they must never change.
#[test]
fn envelope_keeps_its_format() {
    let text = |byte| [1, 0, 0, 0, 0, 0, 0, 0, byte];
    let plain = Envelope::from(Command::Put { key: b"k", value: b"v" });
    let commands = [&1_u64.to_le_bytes()[..], &[0; 4], &text(b'k'), &text(b'v')].concat();
    assert_eq!(plain.encode().unwrap(), [&[13, 0, 0, 0], &commands[..]].concat());

    let identity = Some(Identity { user: "u", proof: Proof::Login { auth_version: 9 }, has_open_access: true });
    let full = Envelope { identity, idempotency_key: Some(b"i"), is_long: true, ..plain };
    let identity = [&[1][..], &text(b'u'), &[3, 0, 0, 0], &9_u64.to_le_bytes(), &[1]].concat();
    let bytes = [&[13][..], &identity, &[1], &text(b'i'), &[1], &commands].concat();
    assert_eq!(full.encode().unwrap(), bytes);
    assert_eq!(Envelope::decode(&bytes).unwrap().encode(), full.encode());
}

/// A member of version 0.7 stops at format 15, and reads the same bytes in format 13.
#[test]
fn envelope_has_the_format_of_its_cluster() {
    let put = Envelope::from(Command::Put { key: b"k", value: b"v" });
    let open = Envelope::from(Command::OpenLeases { leases: vec![7] });
    // The cluster's format is 0 while it is unknown.
    for (cluster_format, expected) in [(0, [13, 14]), (13, [13, 14]), (14, [14, 14]), (15, [15, 15]), (300, [15, 15])] {
        for (envelope, format) in [&put, &open].into_iter().zip(expected) {
            let bytes = envelope.encode_for(cluster_format).unwrap();
            assert_eq!(bytes[0], format, "in a cluster with format {cluster_format}");
            assert_eq!(bytes[1..], envelope.encode().unwrap()[1..]);
            assert_eq!(Envelope::decode(&bytes).unwrap().format, format);
        }
    }
}

#[test]
fn parts_of_commands_keep_their_numbers() {
    fn numbers<T: Serialize, const N: usize>(parts: [T; N]) -> Vec<u8> {
        parts.iter().map(|part| to_bytes(part)[0]).collect()
    }
    let lease = 7;
    assert_eq!(numbers([Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater]), [0, 1, 2, 3]);
    let operands = [
        Operand::Value(text("")),
        Operand::CreateRevision(1),
        Operand::ModRevision(1),
        Operand::Version(1),
        Operand::Lease(lease),
    ];
    assert_eq!(numbers(operands), [0, 1, 2, 3, 4]);
    let leases = [
        LeaseOption::None,
        LeaseOption::Keep { must_exist: true },
        LeaseOption::Lease(lease),
        LeaseOption::TtlMillis(5),
        LeaseOption::UnixMillis(5),
    ];
    assert_eq!(numbers(leases), [0, 1, 2, 3, 4]);
    let ranges = [KeyRange::One(text("a")), KeyRange::ALL, KeyRange::Span { start: text("a"), end: None }];
    assert_eq!(numbers(ranges), [0, 1, 2]);
    let orders = [OrderBy::Key, OrderBy::Value, OrderBy::CreateRevision, OrderBy::ModRevision, OrderBy::Version];
    assert_eq!(numbers(orders), [0, 1, 2, 3, 4]);
    let ops = [
        Op::Put { key: text("k"), value: None, lease: LeaseOption::None, prev: true },
        Op::Delete { keys: KeyRange::ALL, prev: false },
        Op::Get(Query::new(KeyRange::ALL)),
        Op::Add { key: text("n"), by: -1 },
        Op::Append { key: text("k"), value: text("v") },
        Op::Txn(1),
        Op::Step(1),
    ];
    assert_eq!(numbers(ops), [0, 1, 2, 3, 4, 5, 6]);
    let proofs = [Proof::None, Proof::Invalid, Proof::Certificate, Proof::Login { auth_version: 1 }];
    assert_eq!(numbers(proofs), [0, 1, 2, 3]);
    assert_eq!(numbers([Access::Read, Access::Write, Access::ReadWrite]), [0, 1, 2]);
    let (name, keys) = (String::new, || Bounds::of(&KeyRange::ALL));
    let changes = [
        AuthChange::Bootstrap,
        AuthChange::Enable,
        AuthChange::Disable,
        AuthChange::AddUser { user: name(), password: None },
        AuthChange::DeleteUser { user: name() },
        AuthChange::SetPassword { user: name(), password: None },
        AuthChange::GrantRole { user: name(), role: name() },
        AuthChange::RevokeRole { user: name(), role: name() },
        AuthChange::AddRole { role: name() },
        AuthChange::DeleteRole { role: name() },
        AuthChange::GrantPermission { role: name(), keys: keys(), access: Access::Read },
        AuthChange::RevokePermission { role: name(), keys: keys() },
    ];
    assert_eq!(numbers(changes), Vec::from_iter(0..12));
}

#[test]
fn every_command_keeps_its_number() {
    let span = KeyRange::Span { start: text("a"), end: Some(text("b")) };
    let compare = Compare { keys: span.clone(), relation: Relation::Less, operand: Operand::Value(text("v")) };
    let block = Block {
        when: vec![compare],
        then: vec![Op::Delete { keys: span, prev: false }],
        or_else: vec![Op::Get(Query { revision: Some(3), ..Query::new(KeyRange::ALL) })],
    };
    let commands = [
        Command::Put { key: b"k", value: b"v" },
        Command::Txn(vec![block.clone()]),
        Command::Compact { revision: 1 },
        Command::Grant { lease: 1, ttl_millis: 2 },
        Command::Revoke { lease: 1 },
        Command::Renew { leases: vec![1, 2] },
        Command::Script(Script { block, ..Script::default() }.into()),
        Command::Settings { history_bytes_max: 1 },
        Command::Alarm { member: Some(MemberId(1)) },
        Command::Auth(AuthChange::Enable.into()),
        Command::IssueToken([7; 32]),
        Command::RenewTokens(vec![[7; 32]]),
        Command::RecordBackup { term: 1, record: "{}", journal: JournalChange::None.into() },
        Command::RevokeToken([7; 32]),
        Command::OpenLeases { leases: vec![1, 2] },
        Command::CloseLeases(vec![Closing { lease: 1, opening: 2, deadline: ClusterInstant(3) }]),
    ];
    for (number, command) in (0..).zip(commands) {
        assert_eq!(to_bytes(&command)[0], number);
        let bytes = command.clone().encode().unwrap();
        assert_eq!(Envelope::decode(&bytes), Ok(Envelope { format: bytes[0], ..command.into() }));
    }
}

/// Each value must encode like the tuple beside it: a variant's number, then its fields in order.
#[test]
fn fields_of_commands_keep_their_format() {
    fn diff(value: impl Serialize + std::fmt::Debug, fields: impl Serialize) -> String {
        let (actual, expected) = (to_bytes(&value), to_bytes(&fields));
        if actual == expected { String::new() } else { format!("{value:?} is {actual:x}, not {expected:x}\n") }
    }
    let (user, role) = (|| "u".to_owned(), || "r".to_owned());
    let password = || Some(PasswordHash("p".to_owned()));
    let bounds = || Bounds { start: b"a".to_vec(), end: Some(b"b".to_vec()) };
    let keys = || KeyRange::One(text("k"));
    let compare = Compare { keys: keys(), relation: Relation::Less, operand: Operand::Value(text("v")) };
    let block = Block { when: vec![compare], then: vec![Op::Txn(1)], or_else: vec![Op::Step(2)] };
    let block_fields = (vec![((0_u32, "k"), 2_u32, (0_u32, "v"))], vec![(5_u32, 1_u32)], vec![(6_u32, 2_u32)]);
    let script = Script {
        log_time: Timestamp { clock_millis: 1, unix_millis: 2 },
        block: block.clone(),
        claim: Claim { id: 3, conditions: 4, timeout_millis: 5 },
    };
    let query = Query {
        keys: keys(),
        revision: Some(1),
        limit: 2,
        order: Order { by: OrderBy::Value, descending: true },
        created: 3..=4,
        modified: 5..=6,
        keys_only: true,
        count: false,
    };
    let position = JournalPosition {
        offset: 1,
        index: 2,
        revision: 3,
        unix_millis: 4,
        revision_millis: 5,
        step_back: (6, 7),
        log_hash: 8,
        content_hash: 9,
    };
    let mismatches = [
        diff(Command::Txn(vec![block]), (1_u32, vec![&block_fields])),
        diff(Command::Compact { revision: 1 }, (2_u32, 1_u64)),
        diff(Command::Grant { lease: 1, ttl_millis: 2 }, (3_u32, 1_u64, 2_u64)),
        diff(Command::Revoke { lease: 1 }, (4_u32, 1_u64)),
        diff(Command::Renew { leases: vec![1] }, (5_u32, vec![1_u64])),
        diff(Command::Script(script.into()), (6_u32, [1_u64, 2], &block_fields, (3_u64, 4_u32, 5_u32))),
        diff(Command::Settings { history_bytes_max: 1 }, (7_u32, 1_u64)),
        diff(Command::Alarm { member: Some(MemberId(1)) }, (8_u32, Some(1_u64))),
        diff(Command::Auth(AuthChange::Enable.into()), (9_u32, 1_u32)),
        diff(Command::IssueToken([7; 32]), (10_u32, [7_u8; 32])),
        diff(Command::RenewTokens(vec![[7; 32]]), (11_u32, vec![[7_u8; 32]])),
        diff(
            Command::RecordBackup { term: 1, record: "r", journal: JournalChange::None.into() },
            (12_u32, 1_u64, "r", 0_u32),
        ),
        diff(Command::RevokeToken([7; 32]), (13_u32, [7_u8; 32])),
        diff(Command::OpenLeases { leases: vec![1, 2] }, (14_u32, vec![1_u64, 2])),
        diff(
            Command::CloseLeases(vec![Closing { lease: 1, opening: 2, deadline: ClusterInstant(3) }]),
            (15_u32, vec![[1_u64, 2, 3]]),
        ),
        diff(JournalChange::Reset { bytes_max: 1 }, (1_u32, 1_u64)),
        diff(JournalChange::Release(position), (2_u32, [1_u64, 2, 3, 4, 5, 6, 7, 8, 9])),
        diff(
            Op::Put { key: text("k"), value: Some(text("v")), lease: LeaseOption::None, prev: true },
            (0_u32, "k", Some("v"), 0_u32, true),
        ),
        diff(Op::Delete { keys: keys(), prev: true }, (1_u32, keys(), true)),
        diff(Op::Get(query), (2_u32, keys(), Some(1_u64), 2_u64, (1_u32, true), [3_u64, 4, 5, 6], true, false)),
        diff(Op::Add { key: text("k"), by: -1 }, (3_u32, "k", -1_i64)),
        diff(Op::Append { key: text("k"), value: text("v") }, (4_u32, "k", "v")),
        diff(Operand::CreateRevision(1), (1_u32, 1_u64)),
        diff(Operand::ModRevision(1), (2_u32, 1_u64)),
        diff(Operand::Version(1), (3_u32, 1_u64)),
        diff(Operand::Lease(1), (4_u32, 1_u64)),
        diff(LeaseOption::Keep { must_exist: true }, (1_u32, true)),
        diff(LeaseOption::Lease(1), (2_u32, 1_u64)),
        diff(LeaseOption::TtlMillis(1), (3_u32, 1_u64)),
        diff(LeaseOption::UnixMillis(1), (4_u32, 1_u64)),
        diff(KeyRange::Prefix(text("a")), (1_u32, "a")),
        diff(KeyRange::Span { start: text("a"), end: Some(text("b")) }, (2_u32, "a", Some("b"))),
        diff(AuthChange::AddUser { user: user(), password: password() }, (3_u32, "u", Some("p"))),
        diff(AuthChange::DeleteUser { user: user() }, (4_u32, "u")),
        diff(AuthChange::SetPassword { user: user(), password: password() }, (5_u32, "u", Some("p"))),
        diff(AuthChange::GrantRole { user: user(), role: role() }, (6_u32, "u", "r")),
        diff(AuthChange::RevokeRole { user: user(), role: role() }, (7_u32, "u", "r")),
        diff(AuthChange::AddRole { role: role() }, (8_u32, "r")),
        diff(AuthChange::DeleteRole { role: role() }, (9_u32, "r")),
        diff(
            AuthChange::GrantPermission { role: role(), keys: bounds(), access: Access::Write },
            (10_u32, "r", "a", Some("b"), 1_u32),
        ),
        diff(AuthChange::RevokePermission { role: role(), keys: bounds() }, (11_u32, "r", "a", Some("b"))),
    ]
    .concat();
    assert!(mismatches.is_empty(), "the command format has changed:\n{mismatches}");
}

#[test]
fn unknown_command_is_not_skipped() {
    assert_eq!(Envelope::decode(&[TTL_FORMAT + 1, 0]), Err(DecodeError::NewerFormat(TTL_FORMAT + 1)));
    assert_eq!(Envelope::decode(&[FORMAT - 1, 0]), Err(DecodeError::OlderFormat(FORMAT - 1)));
    let known = forge(&Command::Alarm { member: None }.into());
    let (trailing, mut unknown) = ([&known[..], &[0]].concat(), known.clone());
    unknown[known.len() - 5] = 99;
    for bytes in [&[][..], &[FORMAT], &trailing, &unknown] {
        assert_eq!(Envelope::decode(bytes), Err(DecodeError::Unknown));
    }
}

#[test]
fn huge_command_count_is_not_allocated() {
    let bytes = [&[FORMAT, 0, 0, 0][..], &10_000_000_u64.to_le_bytes()].concat();
    let memory = allocation_counter::measure(|| assert_eq!(Envelope::decode(&bytes), Err(DecodeError::Unknown)));
    assert!(memory.bytes_total < 1 << 20, "{memory:?}");
}

/// The leader does not decode its own commands before it appends them.
#[test]
fn invalid_envelope_is_not_encoded() {
    let commands = vec![Command::Alarm { member: None }; 2].into();
    let shared_key = Envelope { idempotency_key: Some(b"i"), commands, ..Envelope::default() };
    for invalid in [shared_key, Command::Txn(Vec::new()).into()] {
        assert_eq!((invalid.encode(), Envelope::decode(&forge(&invalid))), (None, Err(DecodeError::Unknown)));
    }
}

/// Otherwise a small command could run forever, or overflow the stack.
#[test]
fn txn_runs_each_block_once_at_most() {
    let block = |named: &[u32]| Block { then: named.iter().map(|n| Op::Txn(*n)).collect(), ..Block::default() };
    let is_accepted = |blocks: Vec<Block<'static>>| Envelope::decode(&forge(&Command::Txn(blocks).into())).is_ok();
    assert!(is_accepted(vec![block(&[1, 3]), block(&[2]), block(&[]), block(&[])]));
    let chain = |len: u32| (1..=len).map(|n| block(if n < len { std::slice::from_ref(&n) } else { &[] })).collect();
    assert!(is_accepted(chain(DEPTH_MAX as u32 + 1)));
    let range = Compare { keys: KeyRange::ALL, relation: Relation::Equal, operand: Operand::Version(0) };
    let ranges = |count| vec![Block { when: vec![range.clone(); count], ..Block::default() }];
    assert!(is_accepted(ranges(RANGE_COMPARES_MAX)));
    for rejected in [
        vec![],
        ranges(RANGE_COMPARES_MAX + 1),
        vec![block(&[0])],
        vec![block(&[1])],
        vec![block(&[]), block(&[])],
        vec![block(&[1, 1]), block(&[])],
        vec![block(&[1]), block(&[1])],
        chain(DEPTH_MAX as u32 + 2),
        vec![Block { then: vec![Op::Add { key: text("n"), by: 1 }; OPS_MAX + 1], ..Block::default() }],
    ] {
        assert!(!is_accepted(rejected));
    }
}

#[test]
fn largest_put_fits_into_log_entry() {
    let (key, value) = (vec![7; KEY_BYTES_MAX], vec![7; VALUE_BYTES_MAX]);
    let put = Command::Put { key: &key, value: &value };
    assert!(Envelope { idempotency_key: Some(&[7; 255]), ..put.into() }.encode().is_some());
    assert_eq!(Command::Put { key: &key, value: &vec![0; COMMAND_BYTES_MAX] }.encode(), None);
}

#[test]
fn only_opening_and_closing_need_format_14() {
    let commands =
        [Command::Renew { leases: vec![7] }, Command::OpenLeases { leases: vec![7] }, Command::CloseLeases(Vec::new())];
    assert_eq!(commands.map(|command| command.encode().unwrap()[0]), [13, 14, 14]);
}

proptest! {
    #[test]
    fn random_bytes_decode_without_panic(variant in 0..18_u32, body in prop::collection::vec(0..3_u8, 0..64)) {
        let bytes = [&[FORMAT, 0, 0, 0][..], &1_u64.to_le_bytes(), &variant.to_le_bytes(), &body].concat();
        if let Ok(envelope) = Envelope::decode(&bytes) {
            assert_eq!(envelope.encode().unwrap()[1..], bytes[1..]);
        }
    }
}
