//! A member that gets its secret while another voter still accepts plaintext.

use std::cell::Cell;
use std::pin::pin;

use tokio::sync::watch;

use super::*;
use crate::settings::{ACCEPTS_PLAINTEXT, Setting, SharedSettings};
use crate::{AuthOptions, EnableAuth};

/// Returns the settings of a log in which member 1 has announced this value, and member 2 accepts
/// plaintext.
fn announced(accepts_plaintext: u64) -> SharedSettings {
    let voter = |id, value| (MemberId(id), [(ACCEPTS_PLAINTEXT.to_owned(), Setting::new(value))].into());
    SharedSettings { voters: [voter(1, accepts_plaintext), voter(2, 1)].into(), ..SharedSettings::default() }
}

/// Otherwise member 1 could restart, and member 2 could get its secret, before the log shows that
/// member 1 requires TLS. Member 2 would then leave the task to member 1, which has forgotten it.
#[tokio::test(start_paused = true)]
async fn task_stays_on_disk_until_the_log_shows_tls() {
    let (announce, settings) = watch::channel(announced(1));
    let auth = AuthOptions { enable: EnableAuth::InExistingStore, ..AuthOptions::default() };
    let mut member = Member::start_with_settings(auth, settings);
    member.apply(2, Command::Put { key: b"k", value: b"v" });
    let (service, is_on_disk) = (member.service.clone(), Cell::new(true));
    let mut securing = pin!(service.secure_store(async { is_on_disk.set(false) }));

    member.serve(timeout(WAIT, &mut securing), Member::commit).await.expect_err("member 2 accepts plaintext");
    assert!(is_on_disk.get());

    announce.send_replace(announced(0));
    member.serve(timeout(WAIT, &mut securing), Member::commit).await.expect_err("member 2 accepts plaintext");
    assert!(!is_on_disk.get());
    assert!(!service.is_auth_enabled());
}
