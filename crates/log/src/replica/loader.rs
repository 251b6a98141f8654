//! Loads snapshots into memory, starting while they are still being received.
//!
//! A thread tails the file while the transport writes it. If raft then installs that
//! snapshot, its state is ready or nearly so. In any other case, the state is read from the finished
//! file. So a failed preload only costs time.

use std::fmt;
use std::io::Read;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::debug;

use super::seen::SeenRequests;
use crate::state_machine::{Error, StateMachine, restore_state};
use crate::wal::snapshot::{Incoming, SnapshotReader};

/// A preloaded state is freed if raft does not install its snapshot within this time.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);

/// The content of a snapshot: the IDs of the applied writes, and the state.
type Loaded<S> = (SeenRequests, S);

/// Loads the snapshots of one member.
pub struct Loader<S> {
    /// Limits memory use: no preload starts while another load holds this.
    preload_slot: Arc<Semaphore>,
    /// The preload of the last snapshot that was received completely, with its index.
    received: Mutex<Option<(u64, Preload<S>)>>,
}

/// A thread that loads an incoming snapshot. Dropping this makes it give up.
pub struct Preload<S> {
    sizes: Sender<u64>,
    /// Tells the thread to return its result. Otherwise it frees the state itself.
    claim: Sender<()>,
    thread: JoinHandle<Option<(Loaded<S>, OwnedSemaphorePermit)>>,
}

impl<S: StateMachine> Loader<S> {
    pub fn new() -> Self {
        Loader { preload_slot: Arc::new(Semaphore::new(1)), received: Mutex::new(None) }
    }

    /// Starts to load an incoming snapshot, unless another one is being loaded.
    pub fn preload(&self, incoming: &Incoming) -> Option<Preload<S>> {
        let permit = self.preload_slot.clone().try_acquire_owned().ok()?;
        Preload::start(incoming, permit).inspect_err(|error| debug!(%error, "cannot preload a snapshot")).ok()
    }

    /// Keeps the preload of the snapshot at `index`, whose file is complete now.
    pub fn keep(&self, index: u64, preload: Preload<S>) {
        *self.received.lock() = Some((index, preload));
    }

    /// Passes the content of the snapshot at `index` to `install`. `data` is read unless it was
    /// preloaded. This blocks.
    pub fn load(&self, index: u64, data: &mut dyn Read, install: impl FnOnce(Loaded<S>)) -> Result<(), Error> {
        let preload = self.received.lock().take().filter(|(received, _)| *received == index);
        match preload.and_then(|(_, preload)| preload.finish()) {
            Some((loaded, _permit)) => install(loaded),
            None => {
                // Raft needs this snapshot, so load it even if a preload holds the slot.
                let _permit = self.preload_slot.try_acquire();
                install(read(index, data)?);
            }
        }
        Ok(())
    }
}

impl<S> fmt::Debug for Loader<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Loader")
    }
}

impl<S: StateMachine> Preload<S> {
    fn start(incoming: &Incoming, permit: OwnedSemaphorePermit) -> Result<Self, Error> {
        let (file, path) = incoming.reopen()?;
        let (sizes, sizes_out) = mpsc::channel();
        let (claim, claim_out) = mpsc::channel();
        let load = move || {
            let (meta, mut data) = SnapshotReader::follow(file, &path, Box::new(move || sizes_out.recv().ok()))?;
            read(meta.index, &mut data)
        };
        let thread = thread::Builder::new().name("preload".to_owned()).spawn(move || {
            let loaded = load().inspect_err(|error| debug!(%error, "gave up preloading a snapshot")).ok()?;
            claim_out.recv_timeout(CLAIM_TIMEOUT).ok().map(|()| (loaded, permit))
        })?;
        Ok(Preload { sizes, claim, thread })
    }

    /// Lets the thread read up to the new size of the file.
    pub fn note_size(&self, size_bytes: u64) {
        // The thread may have given up. The transfer does not depend on it.
        self.sizes.send(size_bytes).ok();
    }

    /// Waits for the thread. Returns `None` if it has given up.
    fn finish(self) -> Option<(Loaded<S>, OwnedSemaphorePermit)> {
        drop(self.sizes);
        self.claim.send(()).ok()?;
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn read<S: StateMachine>(index: u64, data: &mut dyn Read) -> Result<Loaded<S>, Error> {
    Ok((SeenRequests::read(data)?, restore_state(index, data)?))
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::path::Path;

    use super::*;
    use crate::channel::WriteSnapshot;
    use crate::cluster::{LogPosition, Member, PeerUrl};
    use crate::wal::disk_memory::MemoryDisk;
    use crate::wal::snapshot::{Meta, Snapshots, send};

    struct Text(String);

    impl StateMachine for Text {
        type Command<'a> = ();
        type Output = ();

        fn initial(_: u64) -> Self {
            Text(String::new())
        }

        fn decode(_: &[u8]) -> Result<(), Error> {
            Ok(())
        }

        fn apply(&mut self, _: LogPosition, (): ()) {}

        fn snapshot(&self) -> WriteSnapshot {
            unreachable!("the tests write their snapshots themselves")
        }

        fn restore(_: u64, data: &mut dyn Read) -> Result<Self, Error> {
            Ok(Text(io::read_to_string(data)?))
        }
    }

    fn data(text: &str) -> Vec<u8> {
        let mut data = Vec::new();
        SeenRequests::default().write(&mut data).unwrap();
        data.write_all(text.as_bytes()).unwrap();
        data
    }

    /// Receives the snapshot at index 5 byte by byte, except for the last `missing` ones.
    fn receive(loader: &Loader<Text>, missing: usize) -> Option<Preload<Text>> {
        let members = [Member { id: 1, urls: vec![PeerUrl::parse("http://a:1").unwrap()] }];
        let (meta, mut file) = (Meta { index: 5, ..Meta::bootstrap(&members) }, Vec::new());
        send(&meta, 0, &mut file, |out| out.write_all(&data("preloaded"))).unwrap();
        let mut incoming = Snapshots::open(Arc::new(MemoryDisk::new()), Path::new("/data")).unwrap().receive().unwrap();
        let preload = loader.preload(&incoming)?;
        for byte in &file[..file.len() - missing] {
            incoming.write(&[*byte]).unwrap();
            preload.note_size(incoming.size_bytes());
        }
        Some(preload)
    }

    fn load(loader: &Loader<Text>, index: u64) -> String {
        let mut text = String::new();
        loader.load(index, &mut &data("from the file")[..], |(_, state)| text = state.0).unwrap();
        text
    }

    #[test]
    fn only_complete_preload_of_same_index_is_used() {
        for (missing, index, expected) in [(0, 5, "preloaded"), (1, 5, "from the file"), (0, 6, "from the file")] {
            let loader = Loader::new();
            loader.keep(5, receive(&loader, missing).unwrap());
            assert_eq!(load(&loader, index), expected);
        }
    }

    #[test]
    fn one_snapshot_is_preloaded_at_a_time() {
        let loader = Loader::new();
        let Preload { sizes, thread, .. } = receive(&loader, 1).unwrap();
        assert!(receive(&loader, 0).is_none());
        drop(sizes);
        assert!(thread.join().unwrap().is_none(), "the transfer has failed");
        assert!(receive(&loader, 0).is_some());
    }
}
