//! Validates real responses against the OpenAPI document. The requests are in `tests/openapi.py`.

use crate::harness::{Cluster, command, stdout_of};
use crate::pages::root;
use crate::requirements::require_python_module;

#[test]
fn responses_match_the_openapi_document() {
    if !require_python_module("jsonschema") {
        return;
    }
    let backups = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with_flags(3, &["--backup-to", backups.path().to_str().unwrap()]);
    cluster.start_all();
    stdout_of(command("python3").arg(root().join("tests/openapi.py")).arg(cluster.nodes[0].endpoint()));
}
