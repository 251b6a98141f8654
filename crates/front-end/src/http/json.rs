//! Encodes and decodes JSON whose size a client controls, within the memory budget.

use std::io::{self, Write};

use bytes::Bytes;
use raftkv_base::blocking::{WriteFn, offload};
use raftkv_base::text::decode_body;
use raftkv_memory_budget::{Account, Charge, SMALL_BYTES_MAX};
use raftkv_store as store;
use serde::Serialize;

/// Maximum number of fields and list items in a request. The largest valid transaction has fewer.
pub const ITEMS_MAX: usize = 100_000;

/// Memory for a decoded item, which may take only two bytes on the wire.
const ITEM_BYTES: usize = 400;

/// A login or a health check has only a few items.
const UNAUTHENTICATED_ITEMS_MAX: usize = 32;

/// Reserves the memory to decode a request with this many items, and `bytes` for their content.
pub async fn reserve_items(charge: &mut Charge, items: usize, bytes: usize) -> Result<(), store::Error> {
    let items_max = if charge.account().user().is_some() { ITEMS_MAX } else { UNAUTHENTICATED_ITEMS_MAX };
    if items > items_max {
        return Err(store::Error::TxnTooLarge);
    }
    Ok(charge.grow(charge.bytes() + items * ITEM_BYTES + bytes).await?)
}

/// Reserves the memory to decode a JSON request.
pub async fn reserve_json(charge: &mut Charge, json: &[u8]) -> Result<(), store::Error> {
    let items = offload(json.len() > SMALL_BYTES_MAX, || count_items(&decode_body(json)));
    reserve_items(charge, items, json.len()).await
}

/// Returns an upper bound on the fields and list items in a JSON text, without parsing it.
fn count_items(json: &[u8]) -> usize {
    let mut lexer = StringTracker::default();
    let mut items = 0;
    for &byte in json {
        let is_outside_strings = lexer.is_outside_strings(byte);
        if is_outside_strings && matches!(byte, b'{' | b'[' | b',') {
            items += 1;
        }
    }
    items
}

/// Tracks which bytes of a JSON text are inside strings, where brackets and commas mean nothing.
#[derive(Debug, Default)]
pub struct StringTracker {
    is_in_string: bool,
    is_escaped: bool,
}

impl StringTracker {
    /// Consumes the next byte, and returns whether it is outside of all strings.
    pub fn is_outside_strings(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'\\' if self.is_in_string => self.is_escaped = true,
            b'"' => self.is_in_string = !self.is_in_string,
            _ => return !self.is_in_string,
        }
        false
    }
}

/// Encodes `value` between `prefix` and `suffix`. Returns `None` if the connection was evicted from
/// the memory budget. The encoding itself can cause that, because escapes can make the text six
/// times as large as the data.
pub fn encode_json(account: &Account, prefix: &str, value: &impl Serialize, suffix: &str) -> Option<Bytes> {
    let encode = |out: &mut dyn Write| {
        out.write_all(prefix.as_bytes())?;
        serde_json::to_writer(&mut *out, value)?;
        out.write_all(suffix.as_bytes())
    };

    // Most responses are small, and are encoded in one pass.
    let mut small = Vec::with_capacity(256);
    let mut while_small = WriteFn(|bytes| {
        let fits = small.len() + bytes.len() <= SMALL_BYTES_MAX;
        if fits { small.write(bytes) } else { Err(io::ErrorKind::FileTooLarge.into()) }
    });
    if encode(&mut while_small).is_ok() {
        return Some(small.into());
    }

    // A large response is measured first, so that its memory is charged before it is allocated.
    offload(true, || {
        let mut length = 0;
        let mut counter = WriteFn(|bytes| {
            length += bytes.len();
            Ok(bytes.len())
        });
        encode(&mut counter).expect("responses serialize to JSON");
        let _charge = charge_encoding(account, length);
        if account.is_evicted() {
            return None;
        }
        let mut text = Vec::with_capacity(length);
        encode(&mut text).expect("responses serialize to JSON");
        Some(text.into())
    })
}

/// Charges the memory for encoding a response of `bytes`.
///
/// The service has already charged a large result at twice its size, half of which is meant for the
/// encoding. So only the part above half of the account's current charges is added.
pub fn charge_encoding(account: &Account, bytes: usize) -> Charge {
    account.charge(bytes.saturating_sub(account.bytes() / 2))
}
