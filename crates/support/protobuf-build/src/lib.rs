//! Generates the messages of raft-proto without protoc.
//!
//! The build script of raft-proto calls TiKV's crate `protobuf-build`, which runs protoc. That
//! crate bundles protoc for a few hosts only, and rejects its current versions. A `[patch]` in the
//! workspace's manifest puts this crate in its place. It has the five methods that the build script
//! calls, and runs the same code generator behind a parser in pure Rust.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use protobuf_codegen_pure::Codegen;

/// How the generated code reads an enum field. It treats an unknown value as an unknown field.
const LENIENT_ENUM_READ: &str = "::protobuf::rt::read_proto3_enum_with_unknown_fields_into(wire_type, is, &mut ";

/// The settings of one run of the code generator.
#[derive(Default)]
pub struct Builder {
    proto_dir: PathBuf,
    includes: Vec<PathBuf>,
}

impl Builder {
    pub fn new() -> Self {
        Builder::default()
    }

    /// Selects the directory with the `.proto` files.
    pub fn search_dir_for_protos(&mut self, proto_dir: &str) -> &mut Self {
        self.proto_dir = proto_dir.into();
        self
    }

    /// Selects the directories in which an `import` looks for files.
    pub fn includes(&mut self, includes: &[String]) -> &mut Self {
        self.includes = includes.iter().map(PathBuf::from).collect();
        self
    }

    /// Has no effect, because the parser always knows Google's files and `rustproto.proto`.
    pub fn include_google_protos(&mut self) -> &mut Self {
        self
    }

    /// Writes a module for each `.proto` file to `$OUT_DIR/protos/`, and a `mod.rs` that lists
    /// them.
    ///
    /// # Panics
    ///
    /// Panics outside of a build script, or if a file cannot be read, parsed or written.
    pub fn generate(&self) {
        let out_dir = env::var_os("OUT_DIR").expect("cargo sets OUT_DIR for a build script");
        if let Err(error) = self.write_modules(&Path::new(&out_dir).join("protos")) {
            panic!("cannot generate code from {}: {error}", self.proto_dir.display());
        }
    }

    fn write_modules(&self, out_dir: &Path) -> io::Result<()> {
        fs::create_dir_all(out_dir)?;
        let mut declarations = String::new();
        for entry in fs::read_dir(&self.proto_dir)? {
            let proto = entry?.path();
            Codegen::new().out_dir(out_dir).includes(&self.includes).input(&proto).run()?;
            let name = proto.file_stem().unwrap_or_default().to_string_lossy();
            let module = out_dir.join(format!("{name}.rs"));
            fs::write(&module, reject_unknown_enums(&fs::read_to_string(&module)?))?;
            declarations += &format!("pub mod {name};\n");
        }
        fs::write(out_dir.join("mod.rs"), declarations)
    }
}

/// Makes an unknown enum value a parse error, as TiKV's crate does. Otherwise a message of an
/// unknown type would be read as the default type, `MsgHup`, and an unknown entry as a normal one.
fn reject_unknown_enums(code: &str) -> String {
    let mut strict = String::new();
    for line in code.lines() {
        let arguments = line.trim_start().strip_prefix(LENIENT_ENUM_READ);
        match arguments.and_then(|arguments| arguments.split_once(',')) {
            Some((field, _)) => {
                strict += "if wire_type != ::protobuf::wire_format::WireTypeVarint {\n";
                strict += "    return Err(::protobuf::rt::unexpected_wire_type(wire_type));\n";
                strict += "}\n";
                strict += &format!("{field} = is.read_enum()?;");
            }
            None => strict += line,
        }
        strict.push('\n');
    }
    strict
}
