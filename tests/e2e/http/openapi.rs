//! Validates real responses against the OpenAPI document, and runs the clients generated from it.
//!
//! The requests are in `tests/e2e/http/openapi.py` and in `generated/`.

use std::fs;
use std::path::PathBuf;

use tempfile::TempDir;

use crate::harness::{Cluster, Node, command, request, stdout_of};
use crate::pages::root;
use crate::requirements::{require, require_program, require_python_module, succeeds};

/// Runs openapi-generator from its Python package. The package's own command always exits with 0.
const OPENAPI_GENERATOR: &str = "import sys, openapi_generator_cli as cli; sys.exit(cli.run(sys.argv[1:]).returncode)";

#[test]
fn responses_match_the_openapi_document() {
    if !require_python_module("jsonschema") {
        return;
    }
    let backups = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with_flags(3, &["--backup-to", backups.path().to_str().unwrap()]);
    cluster.start_all();
    stdout_of(command("python3").arg(root().join("tests/e2e/http/openapi.py")).arg(cluster.nodes[0].endpoint()));
}

#[test]
fn generated_go_client_compiles_and_works() {
    // macOS has a `java` command even without a Java runtime.
    let has_generator = require_python_module("openapi_generator_cli") && require("Java", succeeds("java -version"));
    if !has_generator || !require_program("go") {
        return;
    }
    let cluster = Cluster::start(1);
    let project = project_with_document(&cluster.nodes[0]);
    let mut generate = command("python3");
    generate.args(["-c", OPENAPI_GENERATOR, "generate", "-g", "go", "-i", "openapi.json", "--package-name", "raftkv"]);
    generate.args(["--git-host", "example.com", "--git-user-id", "app", "--git-repo-id", "raftkv"]);
    // The optimizing compiler of the JVM only costs CPU time in such a short run.
    stdout_of(generate.env("JAVA_OPTS", "-XX:TieredStopAtLevel=1").current_dir(&project));

    fs::create_dir(project.path().join("app")).unwrap();
    fs::copy(program("main.go"), project.path().join("app/main.go")).unwrap();
    let mut go = command("go");
    // With -trimpath, Go's build cache also serves the next run, which has another directory.
    go.args(["run", "-trimpath", "./app", &cluster.nodes[0].endpoint()]);
    go.envs([("GOPROXY", "off"), ("GOTOOLCHAIN", "local"), ("CGO_ENABLED", "0")]);
    // The client leaves each binary response in a temporary file.
    fs::create_dir(project.path().join("tmp")).unwrap();
    stdout_of(go.env("TMPDIR", project.path().join("tmp")).current_dir(&project));
}

#[test]
fn generated_python_client_accepts_new_codes() {
    if !require_python_module("openapi_python_client") {
        return;
    }
    let cluster = Cluster::start(1);
    let project = project_with_document(&cluster.nodes[0]);
    // The hooks only format the code.
    fs::write(project.path().join("config.json"), r#"{"post_hooks": []}"#).unwrap();
    let mut generate = command("python3");
    generate.args(["-m", "openapi_python_client", "generate", "--path", "openapi.json", "--config", "config.json"]);
    stdout_of(generate.args(["--meta", "none", "--fail-on-warning"]).current_dir(&project));

    fs::copy(program("main.py"), project.path().join("main.py")).unwrap();
    stdout_of(command("python3").args(["main.py", &cluster.nodes[0].endpoint()]).current_dir(&project));
}

/// Returns a directory with the `openapi.json` that a member serves.
fn project_with_document(node: &Node) -> TempDir {
    let project = tempfile::tempdir().unwrap();
    let document = request("GET", node.port, "/v1/openapi.json", b"").unwrap();
    fs::write(project.path().join("openapi.json"), document.text()).unwrap();
    project
}

fn program(name: &str) -> PathBuf {
    root().join("tests/e2e/http/generated").join(name)
}
