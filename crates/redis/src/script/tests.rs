//! Tests which scripts a connection finds in the cache.

use raftkv_kv::testing::{Member, caller};
use raftkv_kv::{AuthChange, Caller, Login};
use raftkv_lua::sha1_hex;

use super::testing::run_pipeline;

#[tokio::test(start_paused = true)]
async fn script_cache_follows_the_current_login() {
    let mut member = Member::start();
    member.service = member.service.auth_in_new_cluster(true);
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
