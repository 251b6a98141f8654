//! Detects duplicate writes in the log.
//!
//! A follower forwards its clients' writes to the leader. If the connection breaks before the
//! response arrives, it sends them again, and the log may then contain both copies. Each write has
//! a [`RequestId`] for this reason: member 2 sends its write number 7, and every member applies
//! "number 7 of member 2" only once. This is the session of section 6.3 of the Raft thesis, with
//! the member in the role of the client.
//!
//! A member counts its writes from 1 after each start. Its *boot* number tells the starts apart.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use raftkv_base::rare_paths::ReplicatedThreshold;
use raftkv_base::window::{Seen, SeenWindow};
use raftkv_channels::RequestId;
use raftkv_cluster::MemberId;

/// The number of recent writes that are remembered per member. A write is skipped if this many
/// later ones have overtaken it. All members must use the same value.
pub const WINDOW_SIZE: ReplicatedThreshold = ReplicatedThreshold { normal: 1 << 16, tiny: 64 };

/// The applied writes of each member. This is replicated state, so snapshots include it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SeenRequests {
    /// By member ID.
    members: BTreeMap<MemberId, NewestBoot>,
}

/// The newest start of a member, and the counters of its writes since then.
#[derive(Debug, Clone, PartialEq)]
struct NewestBoot {
    boot: u64,
    window: SeenWindow,
}

impl SeenRequests {
    /// Records a write as seen. Returns false if it must be skipped: it was applied before, or it
    /// is too old to tell.
    ///
    /// Writes of an older boot count as too old. That process is gone, and no client waits for
    /// them.
    pub fn insert(&mut self, request: RequestId) -> bool {
        let fresh = || NewestBoot { boot: request.boot, window: SeenWindow::new(WINDOW_SIZE.get()) };
        let newest = self.members.entry(request.node).or_insert_with(fresh);
        if request.boot > newest.boot {
            *newest = fresh();
        }
        request.boot == newest.boot && newest.window.insert(request.counter) == Seen::New
    }

    /// Writes the request IDs at the start of the snapshot data.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&(self.members.len() as u64).to_le_bytes())?;
        for (member, NewestBoot { boot, window }) in &self.members {
            let (highest, bits) = window.parts();
            let numbers = [member.0, *boot, highest];
            let bytes: Vec<u8> = numbers.iter().chain(bits).flat_map(|number| number.to_le_bytes()).collect();
            out.write_all(&bytes)?;
        }
        Ok(())
    }

    /// Reads what [`SeenRequests::write`] has written.
    pub fn read(data: &mut dyn Read) -> io::Result<Self> {
        let mut read_u64 = || {
            let mut bytes = [0; 8];
            data.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
        };
        let mut members = BTreeMap::new();
        // The count may be corrupt, so it is not used to preallocate.
        for _ in 0..read_u64()? {
            let member = read_u64()?;
            let boot = read_u64()?;
            let highest = read_u64()?;
            // The window has one bit per write, in words of 64 bits.
            let bits = (0..WINDOW_SIZE.get() / 64).map(|_| read_u64()).collect::<io::Result<Vec<u64>>>()?;
            let window = SeenWindow::from_parts(highest, bits);
            let window = window.ok_or_else(|| io::Error::other("the snapshot's record of recent writes is corrupt"))?;
            members.insert(MemberId(member), NewestBoot { boot, window });
        }
        Ok(SeenRequests { members })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(boot: u64, counter: u64) -> RequestId {
        RequestId { node: MemberId(3), boot, counter }
    }

    /// Returns the result of a snapshot round trip.
    fn restored(seen: &SeenRequests) -> SeenRequests {
        let mut data = Vec::new();
        seen.write(&mut data).unwrap();
        let read = SeenRequests::read(&mut &data[..]).unwrap();
        assert_eq!(&read, seen);
        SeenRequests::read(&mut &data[..data.len() - 1]).unwrap_err();
        read
    }

    /// All members must agree about the edge, whether they applied the log or restored a snapshot.
    #[test]
    fn write_beyond_window_is_skipped() {
        let size = WINDOW_SIZE.get() as u64;
        for (newest, second_is_new) in
            [(size - 1, true), (size, true), (size + 1, true), (size + 2, false), (9 * size, false)]
        {
            let mut seen = SeenRequests::default();
            assert_eq!([1, newest].map(|counter| seen.insert(request(7, counter))), [true; 2]);
            for mut seen in [restored(&seen), seen] {
                let new = [1, 2, newest].map(|counter| seen.insert(request(7, counter)));
                assert_eq!(new, [false, second_is_new, false], "the newest is {newest}");
            }
        }
    }

    /// The counters of each boot begin at 1 again.
    #[test]
    fn new_boot_replaces_writes_of_the_last() {
        let mut seen = SeenRequests::default();
        assert_eq!([5, 9].map(|counter| seen.insert(request(7, counter))), [true; 2]);
        assert_eq!([5, 5].map(|counter| seen.insert(request(8, counter))), [true, false]);
        assert_eq!([5, 6].map(|counter| seen.insert(request(7, counter))), [false; 2]);
        assert_eq!([6, 9, 5].map(|counter| seen.insert(request(8, counter))), [true, true, false]);
        assert!(seen.insert(RequestId { node: MemberId(2), ..request(7, 5) }), "another member");
    }
}
