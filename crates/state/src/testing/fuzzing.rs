//! Properties of the store, which must hold for any command and any snapshot of the state. Only
//! tests and the fuzzer compile this file.

use arbitrary::{Result, Unstructured};
use xxhash_rust::xxh3::xxh3_64;

use crate::clocks::ClusterInstant;
use crate::command::{
    Access, AuthChange, Block, Bounds, Closing, Command, Envelope, Identity, JournalChange, KeyRange, LeaseOption, Op,
    Proof, ROOT, Script,
};
use crate::{State, check_snapshot, read_snapshot, write_snapshot};

/// Decodes `bytes` as an envelope, which must encode to the same bytes. Then applies commands made
/// from `bytes` to two replicas. Both must have the same state, which must survive a snapshot.
pub fn command(bytes: &[u8]) {
    if let Ok(envelope) = Envelope::decode(bytes) {
        assert_eq!(envelope.encode().as_deref(), Some(bytes));
    }
    // An error only means that the input has ended.
    state(&mut Unstructured::new(bytes)).ok();
}

/// Applies commands to two replicas, and returns their state.
fn state(u: &mut Unstructured<'_>) -> Result<State> {
    let (mut one, mut other) = (State::bootstrapped(1), State::bootstrapped(1));
    while !u.is_empty() {
        let (counter, len, kind): (u64, u8, u8) = u.arbitrary()?;
        let bytes = u.bytes(usize::from(len).min(u.len()))?;
        let (key, number) = (&bytes[..bytes.len().min(1)], u64::from(len));
        let command = generate_command(&one, kind, counter, len, key, bytes);
        let identity = Identity { user: name(kind.into()), proof: Proof::Certificate, has_open_access: true };
        // The two high bits of `kind` select the optional fields.
        let identity = (kind >= 128).then_some(identity);
        let idempotency_key = (kind & 64 != 0).then_some(key);
        // If the bytes decode as an envelope, it replaces the generated command.
        let envelope = Envelope::decode(bytes).unwrap_or(Envelope { identity, idempotency_key, ..command.into() });
        assert_eq!(one.apply_after(number, envelope.clone()), other.apply_after(number, envelope));
    }
    assert_eq!(one, other);
    assert_eq!(read_snapshot(&encode(&one)[..]).expect("a new snapshot is valid"), one);
    Ok(one)
}

/// Builds a command from fuzzer input. `kind` selects the command, and the later arguments fill its
/// fields.
fn generate_command<'a>(state: &State, kind: u8, counter: u64, len: u8, key: &'a [u8], bytes: &'a [u8]) -> Command<'a> {
    let number = u64::from(len);
    match kind % 12 {
        0 | 1 => Command::Put { key, value: bytes },
        2 => {
            let (value, lease) = (Some(bytes.into()), LeaseOption::TtlMillis(number));
            let put = Op::Put { key: key.into(), value, lease, prev: true };
            let delete = Op::Delete { keys: KeyRange::Prefix(bytes.into()), prev: false };
            Command::Txn(vec![Block { then: vec![put, delete], ..Block::default() }])
        }
        3 => {
            let add = Op::Add { key: key.into(), by: i64::MAX };
            Command::Txn(vec![Block { then: vec![add], ..Block::default() }])
        }
        4 => Command::Compact { revision: number },
        5 => Command::Grant { lease: number, ttl_millis: counter },
        6 => Command::Revoke { lease: number },
        7 => {
            let (value, lease) = (Some(bytes.into()), LeaseOption::UnixMillis(counter));
            let block =
                Block { then: vec![Op::Put { key: key.into(), value, lease, prev: false }], ..Block::default() };
            Command::Script(Script { log_time: state.log_time(), block, ..Script::default() }.into())
        }
        8 => {
            let changes =
                [JournalChange::Reset { bytes_max: 8 * number }, JournalChange::Release(state.journal().end())];
            let journal = changes[counter as usize % 2].into();
            Command::RecordBackup { term: number % 2, record: name(counter), journal }
        }
        10 => Command::Auth(auth_change(counter, key).into()),
        11 => Command::IssueToken([len; 32]),
        _ => match counter % 3 {
            0 => Command::Renew { leases: vec![number] },
            1 => Command::OpenLeases { leases: vec![number] },
            _ => {
                let opening = state.leases().opening(number).unwrap_or(0);
                Command::CloseLeases(vec![Closing { lease: number, opening, deadline: ClusterInstant(counter) }])
            }
        },
    }
}

/// Picks a user or role name.
fn name(number: u64) -> &'static str {
    if number % 7 < 4 { ROOT } else { "app" }
}

fn auth_change(number: u64, key: &[u8]) -> AuthChange {
    let (user, role) = (name(number >> 8).to_owned(), name(number >> 16).to_owned());
    let keys = Bounds::of(&KeyRange::Prefix(key.into()));
    match number % 12 {
        0 => AuthChange::Bootstrap,
        1 => AuthChange::Enable,
        2 => AuthChange::Disable,
        3 => AuthChange::AddUser { user, password: None },
        4 => AuthChange::DeleteUser { user },
        5 => AuthChange::SetPassword { user, password: None },
        6 => AuthChange::GrantRole { user, role },
        7 => AuthChange::RevokeRole { user, role },
        8 => AuthChange::AddRole { role },
        9 => AuthChange::DeleteRole { role },
        10 => AuthChange::GrantPermission { role, keys, access: Access::ReadWrite },
        _ => AuthChange::RevokePermission { role, keys },
    }
}

/// Reads `bytes` as a snapshot of the state, once as they are and once with a valid checksum. Then
/// corrupts the snapshot of a state made from `bytes`.
pub fn state_snapshot(bytes: &[u8]) {
    let mut with_checksum = bytes.to_vec();
    with_checksum.extend_from_slice(&xxh3_64(bytes).to_le_bytes());
    for bytes in [bytes, &with_checksum[..]] {
        if let Ok(state) = read_snapshot(bytes) {
            assert_eq!(read_snapshot(&encode(&state)[..]).expect("a new snapshot is valid"), state);
        }
    }
    // An error only means that the input has ended.
    corrupt_snapshot_data(&mut Unstructured::new(bytes)).ok();
}

/// Corrupts one byte of a snapshot, which the reader must reject. Then repairs the checksum to test
/// the remaining validation.
fn corrupt_snapshot_data(u: &mut Unstructured<'_>) -> Result<()> {
    let (position, mask): (u32, u8) = u.arbitrary()?;
    let mut bytes = encode(&state(u)?);
    let body = bytes.len() - 8;
    bytes[position as usize % body] ^= mask;
    assert!(mask == 0 || read_snapshot(&bytes[..]).is_err(), "a corrupt snapshot is accepted");
    let checksum = xxh3_64(&bytes[..body]).to_le_bytes();
    bytes[body..].copy_from_slice(&checksum);
    assert_eq!(check_snapshot(&bytes[..]).is_ok(), read_snapshot(&bytes[..]).is_ok());
    if let Ok(read) = read_snapshot(&bytes[..]) {
        assert_eq!(read_snapshot(&encode(&read)[..]).expect("a new snapshot is valid"), read);
    }
    Ok(())
}

fn encode(state: &State) -> Vec<u8> {
    let mut data = Vec::new();
    write_snapshot(state, &mut data).expect("writing to a Vec succeeds");
    data
}

/// Returns the initial inputs of [`command`] and [`state_snapshot`], made by the encoders.
pub fn seeds() -> [Vec<Vec<u8>>; 2] {
    let mut state = State::bootstrapped(1);
    let put = Command::Put { key: b"key", value: b"value" }.encode().expect("the command is small");
    let (key, value) = (b"k"[..].into(), Some(b"v"[..].into()));
    let put_with_ttl = Op::Put { key, value, lease: LeaseOption::TtlMillis(9), prev: false };
    let txn = Command::Txn(vec![Block { then: vec![put_with_ttl], ..Block::default() }])
        .encode()
        .expect("the command is small");
    let add_role =
        Command::Auth(AuthChange::AddRole { role: "app".into() }.into()).encode().expect("the command is small");
    let mut snapshots = vec![encode(&state)];
    for command in [&put, &txn, &add_role] {
        state.apply_one(Envelope::decode(command).expect("the command is known"));
        snapshots.push(encode(&state));
    }
    // Prefix each envelope with the `counter`, `len` and `kind` that `state` reads.
    let commands = [&put, &txn, &add_role]
        .map(|command| [&[1, 0, 0, 0, 0, 0, 0, 0, command.len() as u8, 9], &command[..]].concat());
    [[vec![put.to_vec(), txn.to_vec()], commands.to_vec()].concat(), snapshots]
}
