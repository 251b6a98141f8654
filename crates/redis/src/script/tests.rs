//! Tests which scripts a connection finds in the cache.

use raftkv_lua::sha1_hex;
use raftkv_store::command::Command;
use raftkv_store::testing::{Member, caller};
use raftkv_store::{AuthChange, Caller, Login};

use crate::testing::run_pipeline;

#[tokio::test(start_paused = true)]
async fn script_cache_follows_the_current_login() {
    let mut member = Member::start_with_auth();
    let service = member.service.clone();
    let root = || Caller { login: Some(Login::certificate("root")), ..caller() };
    let add_user = async {
        let root = root();
        let session = service.session(&root);
        let password = Some(session.hash_password("secret").await.unwrap().value);
        session.change_auth(AuthChange::AddUser { user: "app".into(), password }).await.unwrap();
    };
    member.serve(add_user, Member::commit).await;

    let sha1 = sha1_hex(b"return(7)");
    let exists = format!("SCRIPT EXISTS {sha1}");
    let commands = ["SCRIPT LOAD return(7)", "AUTH app secret", &exists, "SCRIPT FLUSH", "RESET", &exists];
    let replies = member.serve(run_pipeline(service, root(), &commands), Member::commit).await;
    assert_eq!(replies.replace("\r\n", " "), format!("$40 {sha1} +OK *1 :0 +OK +RESET *1 :1 "));
}

/// The commands share a batch with another connection's script. That script has a conflict, so
/// they run again.
#[tokio::test(start_paused = true)]
async fn script_exists_does_not_see_a_later_load() {
    let exists = format!("SCRIPT EXISTS {}", sha1_hex(b"return(7)"));
    for commands in [vec![&exists, "EVAL return(7) 0"], vec!["MULTI", &exists, "EXEC", "EVAL return(7) 0"]] {
        let mut member = Member::start();
        let other = run_pipeline(member.service.clone(), caller(), &["INCRBYFLOAT a 1"]);
        let own = run_pipeline(member.service.clone(), caller(), &commands);
        let mut requests = 0;
        let replies = member.serve(async { tokio::join!(biased; other, own) }, |member, request| {
            requests += 1;
            // The first commit follows the two read barriers.
            if requests == 3 {
                member.apply(2, Command::Put { key: b"a", value: b"5" });
            }
            member.commit(request);
        });
        let (other, own) = replies.await;
        assert_eq!(other, "$1\r\n6\r\n");
        assert!(own.ends_with("*1\r\n:0\r\n:7\r\n"), "{commands:?}: {own:?}");
    }
}
