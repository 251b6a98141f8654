//! Tests TLS and users through the command line.

use crate::harness::{Cluster, wait_for};
use crate::shell::{PASSWORD, Shell};

#[test]
fn secret_alone_secures_a_new_cluster() {
    let cluster = Cluster::start_secured(3, &[]);
    let (shell, root) = (Shell::new(&cluster), Shell::root(&cluster));
    shell.must_run("put greeting hello --secret-file secret");
    let without_scheme = shell.with("RAFTKV_ENDPOINTS", &cluster.nodes[1].address().to_string());
    assert_eq!(without_scheme.with("RAFTKV_SECRET", &shell.read("secret")).must_run("get greeting"), "hello");
    assert_eq!(root.must_run("auth status"), "authentication is enabled\n");
    assert_eq!(root.must_run("user list -o plain"), "root\troot\n");
    wait_for("a healthy cluster", || (root.run("status").0 == Some(0)).then_some(()));
    root.must_run("backup monday.raftkv");
    // These variables configure a server on the same machine.
    root.with("RAFTKV_TLS_CERT", "missing").with("RAFTKV_TLS_KEY", "missing").must_run("get greeting");
}

#[test]
fn password_token_and_certificate_identify_a_user() {
    let cluster = Cluster::start_secured(1, &[]);
    let (client, root) = (Shell::new(&cluster).with("RAFTKV_CACERT", "ca.crt"), Shell::root(&cluster));
    root.export_ca();
    root.add_user("ann", "app/");
    root.must_run("cert user ann");
    root.must_run("cert user root");
    let by_password = client.with("RAFTKV_USER", "ann").with("RAFTKV_PASSWORD", PASSWORD);
    let by_token = client.with("RAFTKV_TOKEN", by_password.must_run("auth token").trim());
    let by_certificate = client.with("RAFTKV_CERT", "ann.crt").with("RAFTKV_KEY", "ann.key");
    let despite_secret = root.with("RAFTKV_USER", "ann").with("RAFTKV_PASSWORD_FILE", "password");
    for ann in [&by_password, &by_token, &by_certificate, &despite_secret] {
        ann.must_run("put app/color blue");
        ann.must_fail("put other red", 3, &["permission"]);
        ann.must_fail("watch other", 3, &["permission"]);
        ann.must_fail("user add bob --no-password", 3, &["permission"]);
        // Credentials in a flag override those in the environment.
        ann.must_run("put other red --secret-file secret");
        ann.must_run("user list --secret-file secret");
        ann.must_run("put other red --cert root.crt --key root.key");
    }

    root.with("RAFTKV_NEW_PASSWORD", "new").must_run("user passwd ann");
    by_password.must_fail("get app/color", 3, &["--user"]);
    by_token.must_fail("get app/color", 3, &["RAFTKV_TOKEN"]);
    by_password.with("RAFTKV_PASSWORD", "new").must_run("get app/color");
    root.must_run("user revoke ann ann");
    by_certificate.must_fail("get app/color", 3, &["permission"]);
    assert_eq!(root.must_run("auth disable -o json"), "{\"enabled\":false}\n");
    by_certificate.must_run("put other red");
}
