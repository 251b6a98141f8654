//! Checks the import rules that the compiler does not enforce: the layers, and no cycles between
//! files. Test code is exempt.
//!
//! A module and its submodules form one unit: a file may use what its `mod.rs` defines, and the
//! reverse. Siblings, whether files or directories, must not form a cycle. A re-exported name counts
//! as an import from the file that defines it. Method calls are not imports.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::{fs, iter};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// What each layer may import besides itself. A module belongs to the first layer that contains it.
/// Names without a crate are in the crate of the layer. Other crates are limited by their manifests.
///
/// The build without the `testing` feature checks that only public names of the log are used.
const LAYERS: &[(&str, &str)] = &[
    ("raftkv::main", "cli"),
    (
        "raftkv::cli",
        "backup config logging moment server raftkv_bench raftkv_client raftkv_etcd_proto raftkv_kv raftkv_log raftkv_tls",
    ),
    (
        "raftkv::server",
        "api api::port api::redis backup config logging metrics raftkv_kv raftkv_kv::store raftkv_log raftkv_net \
         raftkv_tls",
    ),
    ("raftkv::backup", "moment raftkv_etcd_proto raftkv_kv raftkv_kv::store raftkv_log raftkv_net raftkv_tls"),
    ("raftkv::api::port", "api api::dispatch api::etcd api::http raftkv_kv raftkv_net"),
    ("raftkv::api::dispatch", "api api::console api::etcd api::http metrics raftkv_kv"),
    ("raftkv::api::console", "api api::http"),
    ("raftkv::api::http", "api duration metrics moment raftkv_client raftkv_kv raftkv_net"),
    ("raftkv::api::etcd", "api metrics raftkv_etcd_proto raftkv_kv raftkv_net"),
    ("raftkv::api::redis", "api metrics raftkv_kv raftkv_lua raftkv_net"),
    ("raftkv::api", "metrics raftkv_kv raftkv_net"),
    ("raftkv::metrics", "raftkv_kv raftkv_log raftkv_net"),
    ("raftkv::logging", ""),
    ("raftkv::config", "api backup duration logging raftkv_log raftkv_tls"),
    ("raftkv::moment", "duration raftkv_kv"),
    ("raftkv::duration", ""),
    ("raftkv", ""),
    ("raftkv_kv::service", "command state_machine store raftkv_log raftkv_net"),
    ("raftkv_kv::state_machine", "command store raftkv_log"),
    ("raftkv_kv::store", "command raftkv_log"),
    ("raftkv_kv::command", "raftkv_log"),
    (
        "raftkv_log::replica",
        "channel clock cluster discovery metrics node state_machine status transport wal window raftkv_net",
    ),
    ("raftkv_log::node", "channel clock cluster discovery metrics status transport wal raftkv_net"),
    ("raftkv_log::transport", "channel cluster discovery metrics status window raftkv_net"),
    ("raftkv_log::wal", "cluster metrics status"),
    ("raftkv_log::state_machine", "channel clock cluster"),
    ("raftkv_log::channel", "clock cluster discovery status"),
    ("raftkv_log::clock", ""),
    ("raftkv_log::discovery", "cluster"),
    ("raftkv_log::status", "cluster"),
    ("raftkv_log::cluster", ""),
    ("raftkv_log::metrics", ""),
    ("raftkv_log::window", ""),
    ("raftkv_log", ""),
];

#[test]
fn imports_follow_the_layers() {
    let violations = Vec::from_iter(Sources::read().layer_violations());
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn files_have_no_import_cycles() {
    let cycles = Sources::read().cycles();
    assert!(cycles.is_empty(), "\n{}\n", cycles.join("\n"));
}

/// Without `biased`, `select!` polls its branches in random order.
#[test]
fn simulated_code_has_only_biased_selects() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::from(["crates/kv", "crates/log", "tests/simulation"].map(|path| root.join(path)));
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let code = fs::read_to_string(&path).unwrap();
            let is_biased = |body: &str| body.trim_start().starts_with("biased;");
            assert!(code.split("select! {").skip(1).all(is_biased), "{} has an unbiased select!", path.display());
        }
    }
}

#[test]
fn cycle_check_sees_every_form_of_import() {
    for (code, is_cycle) in [
        ("use crate::a::inner::A;", true),
        ("use super::{c::C, a::{inner::A as Other}};", true),
        ("use crate::a::{self}; fn f(a: a::A) {}", true),
        ("fn f() { assert!(crate::a::A::new()); }", true),
        ("use crate::Renamed;", true),
        ("use crate::a::inner::*; struct S(A);", true),
        ("use crate::c::ViaA;", true),
        ("mod inline { use super::super::a::A; }", true),
        ("#[cfg(not(test))] use crate::a::A;", true),
        ("#[cfg(test)] use crate::{a}; use crate::a::A;", true),
        ("#[cfg(test)] mod tests { use crate::a::A; }", false),
        ("use crate::a::InParent;", true),
        ("use crate::InRoot;", false),
        ("/// [`crate::a::A`]\nconst S: &str = \"crate::a::A\";", false),
    ] {
        let mut sources = Sources::default();
        sources.add("x", "pub use a::A as Renamed; pub struct InRoot(b::B);");
        sources.add("x::a", "pub use self::inner::*; pub struct InParent;");
        sources.add("x::a::inner", "pub struct A(crate::b::B);");
        sources.add("x::b", &format!("{code} pub struct B;"));
        sources.add("x::c", "pub struct ViaA(crate::a::A);");
        assert_eq!(sources.cycles().len(), usize::from(is_cycle), "{code}");
    }
}

#[test]
fn layer_check_isolates_the_front_ends() {
    for (code, is_violation) in [
        ("use super::etcd::Etcd;", true),
        ("use raftkv_log::status::NodeStatus;", true),
        ("use raftkv_kv::{Session, store::State};", true),
        ("use raftkv_kv::{self as kv}; fn f(op: kv::command::Op) {}", true),
        ("use raftkv_kv::Session;", false),
    ] {
        let mut sources = Sources::default();
        sources.add("raftkv", "mod api { mod etcd { pub struct Etcd; } }");
        sources.add("raftkv::api::redis", code);
        assert_eq!(sources.layer_violations().len(), usize::from(is_violation), "{code}");
    }
}

/// The production modules of the workspace by path, such as `raftkv_log::wal::record`.
#[derive(Default)]
struct Sources(BTreeMap<String, Module>);

#[derive(Default)]
struct Module {
    /// The path of the outermost module in the same file.
    file: String,
    definitions: BTreeSet<String>,
    /// The names that `use` declares, with their paths as written.
    aliases: BTreeMap<String, String>,
    globs: Vec<String>,
    /// The paths in the code and in `use` declarations, as written.
    references: BTreeSet<String>,
}

impl Sources {
    fn read() -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut sources = Self::default();
        sources.add_directory("raftkv", &root.join("src"));
        for entry in fs::read_dir(root.join("crates")).unwrap() {
            let path = entry.unwrap().path();
            let name = file_stem(&path).replace('-', "_");
            sources.add_directory(&format!("raftkv_{name}"), &path.join("src"));
        }
        sources
    }

    fn add_directory(&mut self, module: &str, directory: &Path) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let module = match file_stem(&path) {
                "tests" | "generated" => continue,
                "lib" | "mod" => module.to_owned(),
                "main" if !directory.join("lib.rs").exists() => module.to_owned(),
                name => join(module, name),
            };
            if path.is_dir() {
                self.add_directory(&module, &path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                self.add(&module, &fs::read_to_string(path).unwrap());
            }
        }
    }

    fn add(&mut self, file: &str, code: &str) {
        self.scan(file, file, code.parse().unwrap(), true);
    }

    /// Works on tokens instead of a syntax tree, to see the arguments of macros too.
    fn scan(&mut self, file: &str, path: &str, tokens: TokenStream, is_top_level: bool) {
        use TokenTree::{Group, Ident, Punct};
        let tokens = Vec::from_iter(tokens);
        let mut rest = &tokens[..];
        loop {
            let module = self.0.entry(path.into()).or_insert_with(|| Module { file: file.into(), ..Module::default() });
            rest = match rest {
                [] => return,
                [Punct(_), Group(attribute), item @ ..] if is_test_cfg(attribute) => skip_item(item),
                [Ident(keyword), Ident(name), Group(body), rest @ ..] if keyword == "mod" => {
                    self.scan(file, &join(path, &name.to_string()), body.stream(), true);
                    rest
                }
                [Ident(keyword), tree @ ..] if keyword == "use" => module.add_use("", tree),
                [Ident(keyword), Ident(name), ..] if is_top_level && ITEMS.iter().any(|item| keyword == item) => {
                    module.definitions.insert(name.to_string());
                    &rest[1..]
                }
                [Ident(_), ..] => {
                    let (reference, rest) = split_path("", rest);
                    module.references.insert(reference);
                    rest
                }
                [Group(group), rest @ ..] => {
                    self.scan(file, path, group.stream(), false);
                    rest
                }
                [_, rest @ ..] => rest,
            };
        }
    }

    /// Returns the absolute path of what `path` refers to in the module `from`. Follows re-exports
    /// within a crate. Returns `None` for local names and third-party crates.
    fn resolve(&self, from: &str, path: &str) -> Option<String> {
        let mut resolved = from.to_owned();
        let mut names = path.split("::").peekable();
        while let Some(name) = names.next() {
            let child = join(&resolved, name);
            resolved = match name {
                "self" => resolved,
                "super" => parent(&resolved).to_owned(),
                "crate" => crate_of(from).to_owned(),
                _ if name.starts_with("raftkv") => name.to_owned(),
                _ if crate_of(&resolved) != crate_of(from) => child,
                _ if !self.0.contains_key(&resolved) => break,
                // A function may have the name of a module.
                _ if self.0.contains_key(&child) && names.peek().is_some() => child,
                _ => self.look_up(&resolved, name).or(self.0.contains_key(&child).then_some(child))?,
            };
        }
        Some(resolved)
    }

    /// Resolves a name in the module `path`, following one level of glob imports.
    fn look_up(&self, path: &str, name: &str) -> Option<String> {
        let globs = &self.0[path].globs;
        // Resolving a glob looks up the names in its own path, which must not recurse.
        let is_in_glob = globs.iter().any(|glob| glob.split("::").any(|segment| segment == name));
        let globbed = globs.iter().filter(|_| !is_in_glob).filter_map(|glob| self.resolve(path, glob));
        iter::once(path.to_owned()).chain(globbed).find_map(|path| {
            let (module, child) = (self.0.get(&path)?, join(&path, name));
            match module.aliases.get(name) {
                // A third-party crate, as in `use anyhow::anyhow`.
                Some(alias) if crate_of(alias) == name && !self.0.contains_key(&child) => None,
                Some(alias) => self.resolve(&path, alias),
                None => module.definitions.contains(name).then_some(child),
            }
        })
    }

    /// Returns each reference as the importing file and the absolute path of the item.
    fn imports(&self) -> impl Iterator<Item = (&str, String)> {
        self.0.iter().flat_map(move |(path, module)| {
            let items = module.references.iter().filter_map(move |reference| self.resolve(path, reference));
            items.filter(|item| item.contains("::") && !self.0.contains_key(item)).map(|item| (&*module.file, item))
        })
    }

    fn layer_violations(&self) -> BTreeSet<String> {
        let layer_of = |path: &str| LAYERS.iter().find(|(layer, _)| is_within(path, layer));
        let violations = self.imports().filter_map(|(file, item)| {
            // A crate root re-exports from all layers.
            let (layer, allowed) = layer_of(file).filter(|_| file != crate_of(file))?;
            let target = match (crate_of(&item), layer_of(&item)) {
                ("raftkv_log", _) if crate_of(file) != "raftkv_log" => "raftkv_log",
                (_, Some((layer, _))) => layer,
                (name, None) => name,
            };
            let is_allowed = allowed.split(' ').any(|name| target == name || target == join(crate_of(file), name));
            (target != *layer && !is_allowed)
                .then(|| format!("{file} imports {item}, but its layer allows [{allowed}]"))
        });
        violations.collect()
    }

    /// Returns cycles until they cover every unit that is part of one.
    fn cycles(&self) -> Vec<String> {
        let mut graph = Graph::new();
        for (file, item) in self.imports() {
            if let Some(module) = self.0.get(parent(&item))
                && let Some((from, to)) = unit(file, &module.file).zip(unit(&module.file, file))
            {
                graph.entry(from).or_default().insert(to, format!("{file} imports {item}"));
            }
        }
        let mut cycles = Vec::new();
        let mut remaining = BTreeSet::from_iter(graph.keys().copied());
        while let Some(file) = remaining.pop_first() {
            let Some(cycle) = shortest_cycle(&graph, file) else { continue };
            remaining.retain(|file| !cycle.contains(file));
            let imports = Vec::from_iter(cycle.windows(2).map(|pair| &*graph[pair[0]][pair[1]]));
            cycles.push(imports.join(", "));
        }
        cycles
    }
}

impl Module {
    /// Records a `use` tree and returns the tokens after it.
    fn add_use<'a>(&mut self, prefix: &str, tree: &'a [TokenTree]) -> &'a [TokenTree] {
        let (path, rest) = split_path(prefix, tree);
        let path = path.trim_end_matches("::self");
        let (name, rest) = match rest {
            [TokenTree::Group(group), rest @ ..] => {
                let tokens = Vec::from_iter(group.stream());
                for tree in tokens.split(|token| is_punct(token, ',')).filter(|tree| !tree.is_empty()) {
                    self.add_use(path, tree);
                }
                return rest;
            }
            [star, rest @ ..] if is_punct(star, '*') => {
                self.globs.push(path.to_owned());
                return rest;
            }
            [TokenTree::Ident(_as), name, rest @ ..] => (name.to_string(), rest),
            _ => (path.rsplit("::").next().unwrap().to_owned(), rest),
        };
        self.aliases.insert(name, path.to_owned());
        self.references.insert(path.to_owned());
        rest
    }
}

/// Returns the outermost module that contains `file` but not `other`.
fn unit<'a>(file: &'a str, other: &str) -> Option<&'a str> {
    let ancestors = file.match_indices("::").map(|(end, _)| &file[..end]);
    ancestors.chain([file]).find(|module| !is_within(other, module))
}

/// For each unit, the units that it imports from, with one import as an example.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, String>>;

/// Searches breadth first for a chain of imports that starts and ends at `start`.
fn shortest_cycle<'a>(graph: &Graph<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut chains, mut visited) = (VecDeque::from([vec![start]]), BTreeSet::new());
    loop {
        let chain = chains.pop_front()?;
        for &next in graph.get(chain.last()?).into_iter().flat_map(BTreeMap::keys) {
            let longer = [&chain[..], &[next]].concat();
            if next == start {
                return Some(longer);
            } else if visited.insert(next) {
                chains.push_back(longer);
            }
        }
    }
}

/// The keywords that define a name.
const ITEMS: [&str; 7] = ["const", "enum", "fn", "static", "struct", "trait", "type"];

/// Appends the path at the start of `tokens` to `prefix`. Also returns the tokens after it.
fn split_path<'a>(prefix: &str, tokens: &'a [TokenTree]) -> (String, &'a [TokenTree]) {
    let [TokenTree::Ident(name), rest @ ..] = tokens else { return (prefix.to_owned(), tokens) };
    let path = join(prefix, &name.to_string());
    match rest {
        [first, second, rest @ ..] if is_punct(first, ':') && is_punct(second, ':') => split_path(&path, rest),
        _ => (path, rest),
    }
}

/// Returns the tokens after the next semicolon or block.
fn skip_item(tokens: &[TokenTree]) -> &[TokenTree] {
    let is_block = |token: &_| matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace);
    tokens.splitn(2, |token| is_punct(token, ';') || is_block(token)).nth(1).unwrap_or_default()
}

fn is_test_cfg(attribute: &proc_macro2::Group) -> bool {
    let text = attribute.to_string().replace(' ', "");
    text.starts_with("[cfg(") && text.contains("test") && !text.contains("not(")
}

fn is_punct(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == character)
}

fn file_stem(path: &Path) -> &str {
    path.file_stem().unwrap().to_str().unwrap()
}

fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}::{name}") }
}

fn parent(path: &str) -> &str {
    path.rsplit_once("::").map_or("", |(parent, _)| parent)
}

fn crate_of(path: &str) -> &str {
    path.split_once("::").map_or(path, |(first, _)| first)
}

fn is_within(path: &str, module: &str) -> bool {
    path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}
