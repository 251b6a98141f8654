//! Tests that a member refuses files in a format that it does not know. `docs/design/formats.md`
//! gives the offsets.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::disk::data_directory::{Content, Directory};
use crate::harness::{Cluster, request, wait_for};

/// Returns the positions of the entries that hold commands, in the frames of a segment.
fn entries(bytes: &[u8]) -> Vec<usize> {
    let length = |at: usize| bytes.get(at..at + 4).map_or(0, |_| u32_at(bytes, at) as usize);
    let mut found = Vec::new();
    let mut frame = 0;
    while length(frame) > 0 {
        let (mut record, end) = (frame + 24, frame + 24 + length(frame));
        while record < end {
            let entry = record + 5;
            let is_entry = bytes[record] == 2;
            // Only commands have request IDs in their context.
            if is_entry && bytes[entry + 16] == 0 && u32_at(bytes, entry + 17) > 0 {
                found.push(entry);
            }
            record = entry + length(record + 1);
        }
        frame = end.next_multiple_of(8);
    }
    found
}

/// Returns the offset of the first command of an entry.
fn command(bytes: &[u8], entry: usize) -> usize {
    entry + 25 + u32_at(bytes, entry + 17) as usize
}

/// Returns the offset of the first block of a snapshot.
fn block_at(bytes: &[u8]) -> usize {
    28 + u32_at(bytes, 20) as usize
}

/// Returns the offset of the store's state in the first block of a snapshot. It follows the table
/// of applied requests.
fn state_at(bytes: &[u8]) -> usize {
    let data = block_at(bytes) + 8;
    data + 8 + u32_at(bytes, data) as usize * (3 + 1024) * 8
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap())
}

/// Changes one file in the directory of a stopped member, starts the member and returns its error.
fn rejection(file: &str, change: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    node.set_flags(&["--snapshot-count=2"]);
    node.start();
    node.wait_ready();
    wait_for("a snapshot", || {
        node.must_put("key-1", "in the snapshot");
        (node.status()?["snapshot"]["index"].as_u64()? > 0).then_some(())
    });
    node.stop();
    node.set_flags(&["--snapshot-count=1000"]);
    node.start();
    node.wait_ready();
    node.must_put("key-2", "only in the log");
    node.stop();

    let mut directory = Directory::read(&node.dir);
    let name = directory.files.keys().rfind(|name| name.contains(file) && *name != "wal/identity").unwrap().clone();
    let mut bytes = directory.files[&name].bytes();
    change(&mut bytes);
    directory.files.insert(name.clone(), Content::of(&bytes));
    directory.write(&node.dir);
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    assert!(request("GET", node.port, "/key-1", b"").is_err());
    let log = node.log();
    let error = log.lines().last().unwrap();
    assert!(error.starts_with("raftkv: ") && error.contains("format 9"), "{error}");
    error.replace(&name, "the file")
}

fn put_crc(bytes: &mut [u8], at: usize, crc: u32) {
    bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn other_format_is_rejected_for_each_file_kind() {
    let error = rejection("identity", |bytes| {
        let lines = "raftkv identity, format 9\nsomething else\n";
        *bytes = format!("{lines}crc32c {:08x}\n", crc32c::crc32c(lines.as_bytes())).into_bytes();
    });
    assert!(error.contains("the file has format 9"), "{error}");

    let error = rejection(".wal", |bytes| {
        bytes[8] = 9;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..48]);
        put_crc(bytes, 12, crc);
    });
    assert!(error.contains("the file has format 9"), "{error}");

    let error = rejection(".snap", |bytes| {
        bytes[8] = 9;
        let meta = 28..block_at(bytes);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..24]), &bytes[meta]);
        put_crc(bytes, 24, crc);
    });
    assert!(error.contains("the file has format 9"), "{error}");

    let error = rejection(".snap", |bytes| {
        let state = state_at(bytes);
        bytes[state] = 99;
        let first = block_at(bytes);
        fix_block_checksums(bytes, first);
    });
    assert!(error.contains("the snapshot has format 99") && !error.contains("remove"), "{error}");

    let error = rejection(".wal", |bytes| {
        let salt = u64::from_le_bytes(bytes[24..32].try_into().unwrap());
        let mut frames = Vec::from_iter(bytes[4096..].chunks(512).map(|sector| &sector[..508])).concat();
        let command = command(&frames, *entries(&frames).last().unwrap());
        frames[command] = 99;
        fix_frame_checksum(&mut frames, salt, command);
        for (offset, data) in (4096..).step_by(512).zip(frames.chunks(508)) {
            bytes[offset..][..508].copy_from_slice(data);
            put_crc(bytes, offset + 508, (xxh3_64(data) ^ offset as u64) as u32);
        }
    });
    assert!(error.contains("a command has format 99"), "{error}");
}

/// Recomputes the checksums of the blocks of a snapshot. The first block is at `at`.
fn fix_block_checksums(bytes: &mut [u8], mut at: usize) {
    let salt = bytes[12..20].to_vec();
    let mut data_crc = 0;
    for number in 0u64.. {
        let len = u32_at(bytes, at) as usize;
        let end = at + 8 + if len == 0 { 12 } else { len };
        if len == 0 {
            put_crc(bytes, end - 4, data_crc);
        } else {
            data_crc = crc32c::crc32c_append(data_crc, &bytes[at + 8..end]);
        }
        let head = [&salt[..], &number.to_le_bytes(), &(len as u32).to_le_bytes()].concat();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), &bytes[at + 8..end]);
        put_crc(bytes, at + 4, crc);
        at = end;
        if len == 0 {
            break;
        }
    }
}

/// Recomputes the checksum of the frame that contains `position`.
fn fix_frame_checksum(bytes: &mut [u8], salt: u64, position: usize) {
    let end = |bytes: &[u8], at: usize| at + 24 + u32_at(bytes, at) as usize;
    let mut at = 0;
    while end(bytes, at) <= position {
        at = end(bytes, at).next_multiple_of(8);
    }
    let crc = crc32c::crc32c(&bytes[at + 24..end(bytes, at)]);
    put_crc(bytes, at + 4, crc);
    let check = xxh3_64_with_seed(&bytes[at..at + 16], salt);
    bytes[at + 16..at + 24].copy_from_slice(&check.to_le_bytes());
}
