//! Tests that a member refuses files in a format that it does not know.
//!
//! Each test changes one format number, and recomputes the checksums that cover it. Otherwise the
//! member would take the file for a corrupt one. `docs/design/formats.md` gives the offsets.

use std::fs;

use super::other_versions::take_backup;
use crate::disk::data_directory::{Content, Directory};
use crate::harness::{Cluster, free_port, request, run, wait_for};
use crate::shell::Shell;

/// The identity file of a member of version 0.2.
const OLD_IDENTITY: &[u8] = b"raftkv identity, format 5\nbootstrap-hash 00000000000000c1\nmember 3\n\
                              directory-id 0123456789abcdef\ncluster-id 00000000000000a7\n\
                              replaces 0000000000000000\nlog 1\ncrc32c 9cfbcc24\n";
/// The start of a log segment of that version.
const OLD_SEGMENT_HEADER: &[u8] =
    b"raftkvW\n\x04\0\0\0\x4d\x66\xf6\x91\x02\0\0\0\0\0\0\0\x17\x5a\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\0\x20\0\0\0\0\0\0";
const SEGMENT: &str = "wal/0000000000000002.wal";
const SNAPSHOT: &str = "snap/0000000000000002-0000000000000018.snap";

const REFUSAL: &str = "which this version does not read";

#[test]
fn unknown_identity_format_is_rejected() {
    let error = rejection("identity", |file| {
        let lines = "raftkv identity, format 9\nsomething else\n";
        *file = format!("{lines}crc32c {:08x}\n", crc32c::crc32c(lines.as_bytes())).into_bytes();
    });
    assert!(error.contains("the file has format 9"), "{error}");
}

#[test]
fn unknown_segment_format_is_rejected() {
    let error = rejection(".wal", |file| segment::set_format(file, 9));
    assert!(error.contains("the file has format 9"), "{error}");
}

#[test]
fn unknown_snapshot_format_is_rejected() {
    let error = rejection(".snap", |file| snapshot::set_format(file, 9));
    assert!(error.contains("the file has format 9"), "{error}");
}

#[test]
fn unknown_store_format_is_rejected() {
    let error = rejection(".snap", |file| snapshot::set_store_format(file, 99));
    assert!(error.contains("the snapshot has format 99") && !error.contains("remove"), "{error}");
}

#[test]
fn unknown_command_format_is_rejected() {
    let error = rejection(".wal", |file| segment::set_last_command_format(file, 99));
    assert!(error.contains("a command has format 99"), "{error}");
}

#[test]
fn unknown_backup_format_is_rejected() {
    let mut backup = take_backup();
    snapshot::set_format(&mut backup, 4);
    let cluster = Cluster::new(1);
    let shell = Shell::new(&cluster);
    fs::write(shell.dir.join("old.backup"), backup).unwrap();
    shell.must_fail("restore old.backup --data-dir new", 1, &["has format 4", REFUSAL]);
}

#[test]
fn backup_of_a_later_version_is_not_called_corrupt() {
    let mut backup = take_backup();
    snapshot::set_store_format(&mut backup, 99);
    let cluster = Cluster::new(1);
    let path = cluster.root.path().join("later.backup");
    fs::write(&path, backup).unwrap();
    let (code, report, error) = run(&["inspect", path.to_str().unwrap()]);
    assert_eq!((code, report.as_str()), (Some(1), ""));
    assert!(error.contains("the snapshot has format 99") && !error.contains("corrupt"), "{error}");
}

/// The other two members have a quorum, so a directory that counted as corrupt would be set aside.
#[test]
fn directory_of_unknown_format_stays_unchanged() {
    let mut cluster = Cluster::start(3);
    let shell = Shell::new(&cluster);
    shell.must_run("backup new.backup");
    cluster.nodes[2].stop();

    let mut segment = OLD_SEGMENT_HEADER.to_vec();
    segment.resize(8192, 0);
    let mut snapshot = fs::read(shell.dir.join("new.backup")).unwrap();
    snapshot::set_format(&mut snapshot, 5);
    let cases: [&[(&str, &[u8])]; 7] = [
        &[("identity", OLD_IDENTITY), ("wal/identity", OLD_IDENTITY), (SEGMENT, &segment), (SNAPSHOT, &snapshot)],
        &[("identity", OLD_IDENTITY), (SEGMENT, &segment), ("mark.corrupt", b"")],
        &[("identity", OLD_IDENTITY), (SEGMENT, &segment), ("mark.unfinished-restore", b"")],
        &[("identity", b"corrupt"), ("wal/identity", OLD_IDENTITY)],
        &[(SEGMENT, &segment)],
        &[(SNAPSHOT, &snapshot)],
        &[("set-aside/identity", OLD_IDENTITY)],
    ];
    let node = &mut cluster.nodes[2];
    for files in cases {
        fs::remove_dir_all(&node.dir).unwrap();
        for (name, content) in files {
            let path = node.dir.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let before = Directory::read(&node.dir);

        node.start();
        assert_eq!(node.wait().code(), Some(1), "{}", node.log());
        let log = node.log();
        assert!(log.lines().last().unwrap().contains(REFUSAL), "{log}");
        let url = format!("http://127.0.0.1:{}", free_port());
        for line in [
            "restore new.backup --data-dir raftkv-3",
            "recover --data-dir raftkv-3 --yes",
            "unmark --data-dir raftkv-3 --yes",
            "inspect raftkv-3",
            &format!("etcd --data-dir raftkv-3 --listen-client-urls {url} --advertise-client-urls {url}"),
        ] {
            shell.must_fail(line, 1, &[REFUSAL]);
        }
        assert_eq!(Directory::read(&node.dir), before);
    }
}

/// Changes a file of a stopped member, and returns the error of its next start.
///
/// It changes the last file whose name contains `file`. In the error, "the file" replaces that name.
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

/// Reads a length or a count of 32 bits.
fn length_at(bytes: &[u8], offset: usize) -> usize {
    u32::from_le_bytes(bytes[offset..][..4].try_into().unwrap()) as usize
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..][..8].try_into().unwrap())
}

fn put_u32(bytes: &mut [u8], offset: usize, number: u32) {
    bytes[offset..][..4].copy_from_slice(&number.to_le_bytes());
}

/// Edits a snapshot: a header, the metadata, the blocks with the data, and an end block.
mod snapshot {
    use crc32c::crc32c;

    use super::{length_at, put_u32, u64_at};

    const FORMAT_AT: usize = 8;
    const SALT_AT: usize = 12;
    const METADATA_LENGTH_AT: usize = 20;
    const CRC_AT: usize = 24;
    const HEADER_BYTES: usize = 28;

    const BLOCK_CRC_AT: usize = 4;
    const BLOCK_HEADER_BYTES: usize = 8;
    const END_BLOCK_DATA_CRC_AT: usize = 16;

    /// The applied requests of one node: its ID, boot and highest counter, and a bitmap.
    const NODE_BYTES: usize = 3 * size_of::<u64>() + size_of::<[u64; 1024]>();

    pub fn set_format(file: &mut [u8], format: u32) {
        put_u32(file, FORMAT_AT, format);
        let metadata = &file[HEADER_BYTES..first_block_at(file)];
        let crc = crc32c(&[&file[..CRC_AT], metadata].concat());
        put_u32(file, CRC_AT, crc);
    }

    /// Sets the first byte of the store's data, in a snapshot that has one block of data.
    pub fn set_store_format(file: &mut [u8], format: u8) {
        let salt = u64_at(file, SALT_AT);
        let (_, blocks) = file.split_at_mut(first_block_at(file));
        let (block, end_block) = blocks.split_at_mut(BLOCK_HEADER_BYTES + length_at(blocks, 0));
        assert_eq!(length_at(end_block, 0), 0, "the snapshot has a second block of data");

        // The store's data follows the count of nodes, and the applied requests of each.
        let data = &mut block[BLOCK_HEADER_BYTES..];
        let nodes = u64_at(data, 0) as usize;
        data[size_of::<u64>() + nodes * NODE_BYTES] = format;

        put_u32(end_block, END_BLOCK_DATA_CRC_AT, crc32c(data));
        update_block_crc(block, salt, 0);
        update_block_crc(end_block, salt, 1);
    }

    fn first_block_at(file: &[u8]) -> usize {
        HEADER_BYTES + length_at(file, METADATA_LENGTH_AT)
    }

    fn update_block_crc(block: &mut [u8], salt: u64, number: u64) {
        let (length, content) = (&block[..BLOCK_CRC_AT], &block[BLOCK_HEADER_BYTES..]);
        let crc = crc32c(&[&salt.to_le_bytes(), &number.to_le_bytes(), length, content].concat());
        put_u32(block, BLOCK_CRC_AT, crc);
    }
}

/// Edits a log segment: a header, and then sectors. The data of all sectors is one stream of
/// frames. A frame holds records, and some records are log entries.
mod segment {
    use std::ops::Range;

    use crc32c::crc32c;
    use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

    use super::{length_at, put_u32, u64_at};

    const FORMAT_AT: usize = 8;
    const CRC_AT: usize = 12;
    const FIELDS_AFTER_CRC: Range<usize> = 16..48;
    const SALT_AT: usize = 24;
    const HEADER_BYTES: usize = 4096;

    const SECTOR_BYTES: usize = 512;
    const SECTOR_DATA_BYTES: usize = 508;

    const FRAME_CRC_AT: usize = 4;
    const FRAME_HASH_AT: usize = 16;
    const FRAME_HEADER_BYTES: usize = 24;
    const FRAME_ALIGNMENT: usize = 8;

    const RECORD_LENGTH_AT: usize = 1;
    const RECORD_HEADER_BYTES: usize = 5;
    const RECORD_TYPE_ENTRY: u8 = 2;

    const ENTRY_TYPE_AT: usize = 16;
    const ENTRY_CONTEXT_LENGTH_AT: usize = 17;
    const ENTRY_HEADER_BYTES: usize = 25;
    const ENTRY_TYPE_NORMAL: u8 = 0;

    pub fn set_format(file: &mut [u8], format: u32) {
        put_u32(file, FORMAT_AT, format);
        let crc = crc32c(&[&file[..CRC_AT], &file[FIELDS_AFTER_CRC]].concat());
        put_u32(file, CRC_AT, crc);
    }

    /// Sets the first byte of the data in the last entry that has a command.
    pub fn set_last_command_format(file: &mut [u8], format: u8) {
        let mut stream = read_sectors(file);
        for range in frames(&stream).into_iter().rev() {
            let frame = &mut stream[range];
            if let Some(command_at) = last_command_at(frame) {
                frame[command_at] = format;
                update_frame_checksums(frame, u64_at(file, SALT_AT));
                return write_sectors(file, &stream);
            }
        }
        panic!("the segment has no command");
    }

    fn read_sectors(file: &[u8]) -> Vec<u8> {
        let sectors = file[HEADER_BYTES..].chunks(SECTOR_BYTES);
        Vec::from_iter(sectors.map(|sector| &sector[..SECTOR_DATA_BYTES])).concat()
    }

    fn write_sectors(file: &mut [u8], stream: &[u8]) {
        for (number, data) in stream.chunks(SECTOR_DATA_BYTES).enumerate() {
            let sector_at = HEADER_BYTES + number * SECTOR_BYTES;
            let checksum = xxh3_64(data) ^ sector_at as u64;
            file[sector_at..][..SECTOR_DATA_BYTES].copy_from_slice(data);
            put_u32(file, sector_at + SECTOR_DATA_BYTES, checksum as u32);
        }
    }

    /// Returns the range of each frame. A frame begins with the length of its records.
    fn frames(stream: &[u8]) -> Vec<Range<usize>> {
        let mut frames = Vec::new();
        let mut start = 0;
        while start < stream.len() && length_at(stream, start) > 0 {
            let end = start + FRAME_HEADER_BYTES + length_at(stream, start);
            frames.push(start..end);
            start = end.next_multiple_of(FRAME_ALIGNMENT);
        }
        frames
    }

    fn last_command_at(frame: &[u8]) -> Option<usize> {
        let mut command_at = None;
        let mut record_at = FRAME_HEADER_BYTES;
        while record_at < frame.len() {
            let body_at = record_at + RECORD_HEADER_BYTES;
            if frame[record_at] == RECORD_TYPE_ENTRY && frame[body_at + ENTRY_TYPE_AT] == ENTRY_TYPE_NORMAL {
                // Only an entry with commands has a context. The commands follow it.
                let context_bytes = length_at(frame, body_at + ENTRY_CONTEXT_LENGTH_AT);
                if context_bytes > 0 {
                    command_at = Some(body_at + ENTRY_HEADER_BYTES + context_bytes);
                }
            }
            record_at = body_at + length_at(frame, record_at + RECORD_LENGTH_AT);
        }
        command_at
    }

    fn update_frame_checksums(frame: &mut [u8], salt: u64) {
        let (header, records) = frame.split_at_mut(FRAME_HEADER_BYTES);
        put_u32(header, FRAME_CRC_AT, crc32c(records));
        let hash = xxh3_64_with_seed(&header[..FRAME_HASH_AT], salt);
        header[FRAME_HASH_AT..].copy_from_slice(&hash.to_le_bytes());
    }
}
