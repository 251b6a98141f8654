//! Runs `raftkv` commands against a cluster, as an operator's shell does.

use std::fs;
use std::path::PathBuf;

use crate::harness::{Cluster, Node, raftkv, write_private};

/// Runs `raftkv` in the directory of a cluster, with environment variables.
#[derive(Clone)]
pub struct Shell {
    pub dir: PathBuf,
    variables: Vec<(&'static str, String)>,
}

impl Shell {
    /// Returns a shell without credentials whose endpoints are all members.
    pub fn new(cluster: &Cluster) -> Self {
        let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
        Shell { dir: cluster.root.path().to_owned(), variables: vec![("RAFTKV_ENDPOINTS", endpoints)] }
    }

    /// Returns a shell that has the file `secret`.
    pub fn root(cluster: &Cluster) -> Self {
        Shell::new(cluster).with("RAFTKV_SECRET_FILE", "secret")
    }

    pub fn with(&self, variable: &'static str, value: &str) -> Self {
        let mut shell = self.clone();
        shell.variables.push((variable, value.to_owned()));
        shell
    }

    /// Returns the exit code, stdout and stderr.
    pub fn run(&self, line: &str) -> (Option<i32>, String, String) {
        let mut command = raftkv(&Vec::from_iter(line.split(' ')));
        let output = command.current_dir(&self.dir).envs(self.variables.clone()).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    }

    #[track_caller]
    pub fn must_run(&self, line: &str) -> String {
        let (code, out, err) = self.run(line);
        assert_eq!(code, Some(0), "{line}: {out}{err}");
        out
    }

    /// Checks that a command fails without a retry, and that its error has these parts. Returns the
    /// error.
    #[track_caller]
    pub fn must_fail(&self, line: &str, code: i32, parts: &[&str]) -> String {
        let (found, out, err) = self.run(line);
        assert_eq!(found, Some(code), "{line}: {out}{err}");
        assert!(parts.iter().all(|part| err.contains(part)) && !err.contains("retrying"), "{line}: {err}");
        err
    }

    /// Adds a role that may read and write a prefix, and a user of the same name with that role.
    /// Writes the user's password to the file `password`.
    pub fn add_user(&self, name: &str, prefix: &str) {
        self.write("password", &format!("{PASSWORD}\n"));
        self.must_run(&format!("role add {name}"));
        self.must_run(&format!("role grant {name} readwrite {prefix} --prefix"));
        self.must_run(&format!("user add {name} --new-password-file password"));
        self.must_run(&format!("user grant {name} {name}"));
    }

    /// Writes the client CAs to the file `ca.crt`.
    pub fn export_ca(&self) {
        self.write("ca.crt", &self.must_run("cert ca"));
    }

    pub fn write(&self, file: &str, text: &str) {
        write_private(&self.dir.join(file), text);
    }

    pub fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.join(file)).unwrap()
    }
}

pub const PASSWORD: &str = "correct: horse é";
