//! Checks that `../src/generated` matches the definitions in `../proto`.
//!
//! This is a separate package, so that it also runs when the generated code does not compile.

use std::path::Path;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use prost_build::Config;
use protox::prost::Message;

const FILES: [&str; 4] = ["rpc.proto", "v3lock.proto", "v3election.proto", "health.proto"];

#[test]
fn generated_code_is_up_to_date() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let (protos, committed) = (root.join("proto"), root.join("src/generated"));
    if env::var_os("RAFTKV_RECORD_PROTO").is_some() {
        return generate(&protos, &committed);
    }
    let generated = tempfile::tempdir()?;
    generate(&protos, generated.path())?;
    for entry in fs::read_dir(&generated)? {
        let entry = entry?;
        let path = committed.join(entry.file_name());
        let code = fs::read(&path).with_context(|| path.display().to_string())?;
        ensure!(code == fs::read(entry.path())?, "{} is out of date; rerun with RAFTKV_RECORD_PROTO=1", path.display());
    }
    Ok(())
}

fn generate(protos: &Path, out: &Path) -> Result<()> {
    let descriptors = protox::compile(FILES, [protos])?;
    let mut json = pbjson_build::Builder::new();
    json.register_descriptors(&descriptors.encode_to_vec())?;
    json.out_dir(out).preserve_proto_field_names().ignore_unknown_fields();
    json.build(&[".authpb", ".etcdserverpb", ".grpc.health.v1", ".mvccpb", ".v3lockpb", ".v3electionpb"])?;
    Config::new().bytes(["."]).out_dir(out).compile_fds(descriptors)?;
    Ok(())
}
