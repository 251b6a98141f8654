//! Changes a state outside of the log, so that tests can make the integrity checks fail.

use crate::{State, hash};

impl State {
    /// Flips a bit of a value, as faulty memory would. The state no longer matches its hash.
    ///
    /// # Panics
    ///
    /// Panics if the key or the bit does not exist.
    pub fn flip_bit(&mut self, key: &[u8], bit: usize) {
        let entry = self.keys.get_mut(key).expect("the key exists");
        let (revisions, value) = entry.parts();
        let mut value = value.to_vec();
        value[bit / 8] ^= 1 << (bit % 8);
        entry.replace(&value, revisions);
    }

    /// Makes the hash match the keys again, as if a bug had written them. Only a comparison with
    /// another member then reveals a flipped bit.
    pub fn rehash(&mut self) {
        self.content_hash = 0;
        for (key, entry) in self.keys.iter() {
            let (revisions, value) = entry.parts();
            self.content_hash = self.content_hash.wrapping_add(hash(key, value, revisions));
        }
    }
}
